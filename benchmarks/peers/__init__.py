"""Small programs that benchmark other published libraries ("peers"), each in the library's own language.

The programs are built under ``build/peers``. Cassandra requires Java 17 and ``mvn``, memberlist requires ``go``, and
chitchat, riblt and negentropy require ``cargo``. A peer whose tools or packages are missing is skipped with a message.
"""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from benchmarks.support.common import ROOT, Json, report_skip

BUILD: Final = ROOT / "build" / "peers"
TIMEOUT_SECONDS: Final = 1800


class PeerUnavailableError(Exception):
    """Raised when a peer cannot be built or run on this machine."""


@dataclass(frozen=True, slots=True)
class Peer:
    """A program in ``benchmarks/peers``, with its required tools and the commands that build and run it."""

    name: str
    title: str
    tools: tuple[str, ...]
    build_command: tuple[str, ...]
    run_command: tuple[str, ...]

    def build(self) -> None:
        """Copy the program to the build directory and build it.

        Raises:
            PeerUnavailableError: If a tool is missing or the build fails.
        """
        for tool in self.tools:
            if shutil.which(tool) is None:
                raise PeerUnavailableError(f"{tool} is not installed")
        shutil.copytree(Path(__file__).parent / self.name, BUILD / self.name, dirs_exist_ok=True)
        self._call(self.build_command)

    def run(self, *arguments: str | Path) -> Json:
        """Run the program with ``arguments`` and return its JSON output.

        Raises:
            PeerUnavailableError: If the program fails or times out.
        """
        result: Json = json.loads(self._call((*self.run_command, *map(str, arguments))).splitlines()[-1])
        return result

    def _call(self, command: tuple[str, ...]) -> str:
        environment = os.environ | {"GOFLAGS": "-mod=mod -buildvcs=false", "CARGO_TERM_COLOR": "never"}
        try:
            process = subprocess.run(
                command,
                cwd=BUILD / self.name,
                env=environment,
                text=True,
                capture_output=True,
                check=True,
                timeout=TIMEOUT_SECONDS,
            )
        except subprocess.TimeoutExpired:
            raise PeerUnavailableError(f"{command[0]} took longer than {TIMEOUT_SECONDS} s") from None
        except subprocess.CalledProcessError as error:
            lines = (error.stderr + error.stdout).strip().splitlines() or ["no output"]
            errors = [line for line in lines if "error" in line.lower()] or lines[-1:]
            raise PeerUnavailableError(f"{command[0]} failed: {errors[0].replace(str(ROOT), '.')[:200]}") from None
        return process.stdout


#: The internal JDK packages that Cassandra accesses. Its own startup scripts open them too.
_JDK_PACKAGES: Final = ("jdk.internal.misc", "jdk.internal.ref", "sun.nio.ch", "java.io", "java.nio", "java.lang")
#: Cassandra 5.0 does not run on a later Java than 17, which Linux distributions install beside their default one.
JAVA: Final = next(map(str, Path("/usr/lib/jvm").glob("*-17-*/bin/java")), "java")
CASSANDRA: Final = Peer(
    "cassandra",
    "Cassandra 5.0.8",
    ("java", "mvn"),
    ("mvn", "-q", "-B", "package"),
    (
        JAVA,
        *(
            f"--add-{directive}=java.base/{name}=ALL-UNNAMED"
            for name in _JDK_PACKAGES
            for directive in ("opens", "exports")
        ),
        *("-Xmx2g", "-Dcassandra.gossip.disable_thread_validation=true"),
        *("-cp", "target/classes:target/dependency/*", "org.apache.cassandra.gms.Peer"),
    ),
)
_CARGO: Final = ("cargo", "build", "--release", "--quiet")
CHITCHAT: Final = Peer("chitchat", "chitchat 0.13.0", ("cargo",), _CARGO, ("target/release/peer",))
MEMBERLIST: Final = Peer(
    "memberlist", "memberlist 0.7.0", ("go",), ("go", "build", "-o", "bin/", "./..."), ("bin/memberlist",)
)
RECONCILIATION: Final = Peer("reconciliation", "riblt, negentropy", ("cargo",), _CARGO, ("target/release/peer",))


@contextmanager
def skip_if_unavailable(peer: Peer) -> Iterator[None]:
    """Log a message and skip the rest of the block if ``peer`` cannot be built or run."""
    try:
        yield
    except PeerUnavailableError as error:
        report_skip(peer.title, error)


#: Installs kinship for ``python/member.py``. It has no run command, since ``processes`` starts members.
PYTHON: Final = Peer(
    "python",
    "kinship 0.4.0",
    (),
    (sys.executable, "-m", "pip", "install", "--quiet", "--upgrade", "--target", "packages", "kinship==0.4.0"),
    (),
)
