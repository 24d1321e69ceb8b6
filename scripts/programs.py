"""Installs the programs that the slow tests need besides Python packages, for ``make test-slow``.

Servers and the browser are installed system-wide with apt-get, which requires root or sudo without a password. No
package is removed, and the new services are neither started nor enabled. kustomize and actionlint, which Debian lacks,
are installed in ``build/programs`` with micromamba or Go. Set ``TEST_NO_INSTALL=1`` to install nothing.
"""

import os
import re
import shlex
import shutil
import subprocess
from pathlib import Path
from typing import Final

PREFIX: Final = Path(__file__).resolve().parent.parent / "build" / "programs"
#: The Debian or Ubuntu package of each program. In Debian 12, promtool is part of the package prometheus.
APT_PACKAGES: Final = {
    "chromium": "chromium",
    "curl": "curl",
    "ip": "iproute2",
    "jq": "jq",
    "postgres": "postgresql",
    "prometheus": "prometheus",
    "promtool": "promtool",
    "redis-server": "redis-server",
    "systemd-analyze": "systemd",
}
#: The module and the version of each program that is written in Go. conda-forge has a package with the program's name.
GO_MODULES: Final = {
    "actionlint": ("github.com/rhysd/actionlint/cmd/actionlint", "1.7.12"),
    "kustomize": ("sigs.k8s.io/kustomize/kustomize/v5", "5.8.1"),
}
#: The packages that install a service, which has the name of the package.
_SERVICES: Final = ("postgresql", "prometheus", "redis-server")
_ALTERNATIVE_NAMES: Final = {"chromium": ("chromium-browser", "google-chrome")}
#: Debian's packages start their services unless this script exists and exits with status 101.
_POLICY_PATH: Final = Path("/usr/sbin/policy-rc.d")
_COMMAND_SECONDS_MAX: Final = 1_200


def get_search_path() -> str:
    """Return ``PATH``, followed by the other directories in which the programs are installed."""
    directories = [*os.get_exec_path(), "/usr/sbin", str(PREFIX / "bin")]
    directories += sorted(map(str, Path("/usr/lib/postgresql").glob("*/bin")), reverse=True)
    return os.pathsep.join(dict.fromkeys(directories))


def list_missing() -> list[str]:
    """Return the names of the programs that are not installed."""
    path = get_search_path()
    return [
        program
        for program in (*APT_PACKAGES, *GO_MODULES)
        if not any(shutil.which(name, path=path) for name in (program, *_ALTERNATIVE_NAMES.get(program, ())))
    ]


def install_programs() -> None:
    """Install the missing programs where that is possible, and print one line about those that remain missing."""
    if not os.environ.get("TEST_NO_INSTALL"):
        missing = list_missing()
        _install_apt_packages([APT_PACKAGES[name] for name in missing if name in APT_PACKAGES])
        for name in sorted(GO_MODULES.keys() & missing):
            _install_go_program(name)
    if missing := list_missing():
        print(f"not installed, so the tests that need them cannot run: {', '.join(missing)}", flush=True)


def _install_apt_packages(packages: list[str]) -> None:
    if not packages or shutil.which("apt-get") is None:
        return
    as_root = [] if os.geteuid() == 0 else ["sudo", "--non-interactive"]
    if as_root and not (shutil.which("sudo") and _run([*as_root, "true"], is_quiet=True)):
        return
    _run([*as_root, "apt-get", "-qq", "update"])
    # One command per package, so that a conflict with an installed one does not block the others.
    for package in filter(_is_available, packages):
        print(f"installing {package} with apt-get (TEST_NO_INSTALL=1 prevents this)", flush=True)
        _run([*as_root, "sh", "-ec", _build_install_script(package)])


def _is_available(package: str) -> bool:
    """Return True if apt has a real package of this name. On Ubuntu, chromium is a virtual one that installs a snap."""
    command = ["apt-cache", "policy", package]
    result = subprocess.run(command, env={**os.environ, "LC_ALL": "C"}, text=True, capture_output=True, check=False)
    return re.search(rf"(?m)^{package}:\n.*\n +Candidate: \d", result.stdout) is not None


def _build_install_script(package: str) -> str:
    """Return a shell script that installs ``package`` without starting its service, now or after a reboot."""
    lines = []
    if not _POLICY_PATH.exists():
        policy = shlex.quote(str(_POLICY_PATH))
        lines += [f"trap 'rm -f {policy}' EXIT", "trap exit HUP INT TERM"]
        lines += [rf"printf '#!/bin/sh\nexit 101\n' > {policy}", f"chmod 755 {policy}"]
    lines.append(f"DEBIAN_FRONTEND=noninteractive apt-get -qq install --no-install-recommends --no-remove {package}")
    if package in _SERVICES:
        lines.append(f"systemctl disable {package} 2> /dev/null || true")
    return "\n".join(lines)


def _install_go_program(name: str) -> None:
    module, version = GO_MODULES[name]
    micromamba = ["micromamba", "install" if (PREFIX / "conda-meta").is_dir() else "create", "--yes", "--no-deps"]
    micromamba += ["--root-prefix", str(PREFIX.with_name("micromamba")), "--prefix", str(PREFIX)]
    micromamba += ["--override-channels", "--channel", "conda-forge", f"{name}={version}"]
    for command in (micromamba, ["go", "install", f"{module}@v{version}"]):
        if shutil.which(command[0]):
            print(f"installing {name} in build/programs with {command[0]}", flush=True)
            if _run(command, GOBIN=str(PREFIX / "bin")):
                return


def _run(command: list[str], *, is_quiet: bool = False, **variables: str) -> bool:
    """Run a command and return True if it succeeds. Otherwise, print the end of its errors unless ``is_quiet``."""
    try:
        subprocess.run(
            command,
            env={**os.environ, **variables},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            check=True,
            timeout=_COMMAND_SECONDS_MAX,
        )
    except subprocess.SubprocessError as error:
        if not is_quiet:
            errors = (getattr(error, "stderr", None) or str(error).encode()).decode(errors="replace")
            print(*errors.splitlines()[-5:], sep="\n", flush=True)
        return False
    return True


if __name__ == "__main__":
    install_programs()
