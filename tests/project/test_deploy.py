"""Checks the commands, options, variables, ports and paths in deploy/ and its guides against the programs."""

import json
import re
import shlex
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml
from cryptography import x509
from kubernetes_pods import APPLICATION
from pages import ROOT, find_code_blocks, read_page

from gossiper import GossipConfig, Gossiper
from gossiper.core.model.endpoints import parse_endpoint
from gossiper.seeds import parse_entries
from gossiper.web import WebPage
from gossiper_tools.kvstore import KvStoreConfig, cli
from gossiper_tools.nodetool.main import main as nodetool
from peerkit.tls.secret import generate_secret

pytestmark = pytest.mark.slow

DEPLOY = ROOT / "deploy"
MANIFESTS: dict[str, Any] = {
    manifest["kind"] + manifest["metadata"]["name"].removeprefix("kvstore"): manifest
    for manifest in yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text())
}
POD = MANIFESTS["StatefulSet"]["spec"]["template"]["spec"]
(CONTAINER,) = POD["containers"]
DOCKER_GUIDE, KUBERNETES_GUIDE, SYSTEMD_GUIDE = (
    f"deployment.md#{name}" for name in ("Docker", "Kubernetes", "systemd")
)
COMPOSE = yaml.safe_load((DEPLOY / "compose.yaml").read_text())
SERVICES: dict[str, Any] = COMPOSE["services"]


@pytest.fixture
def secret_file(tmp_path: Path) -> Path:
    (tmp_path / "secret").write_text(generate_secret() + "\n")
    return tmp_path / "secret"


def assert_uses_secret(config: GossipConfig | KvStoreConfig, secret_file: Path) -> None:
    actual, expected = (
        (config.gossip_config() if isinstance(config, KvStoreConfig) else config).credentials(),
        KvStoreConfig(data_dir=secret_file.parent, secret_file=secret_file).gossip_config().credentials(),
    )
    assert actual is not None
    assert expected is not None
    # Each load issues new certificates, but the key of their CA depends only on the secret.
    actual_ca, expected_ca = (x509.load_pem_x509_certificate(tls.material.ca_bundle) for tls in (actual, expected))
    assert actual_ca.public_key() == expected_ca.public_key()


def parse_serve_command(argv: list[str], monkeypatch: pytest.MonkeyPatch) -> KvStoreConfig:
    """Return the configuration that a ``kvstore serve`` command line produces."""
    configs: list[KvStoreConfig] = []
    monkeypatch.setattr("gossiper_tools.kvstore.cli.run_node", lambda config, **_: configs.append(config))
    monkeypatch.setattr(cli, "configure_logging", lambda *_: None)
    program, *arguments = argv
    assert (program, cli.main(arguments)) == ("kvstore", 0)
    return configs[0]


def test_nodes_in_docker_find_each_other(monkeypatch: pytest.MonkeyPatch) -> None:
    image = (DEPLOY / "Dockerfile").read_text()
    for name, service in SERVICES.items():
        config = parse_serve_command(shlex.split(service["command"]), monkeypatch)
        assert config.listen == "0.0.0.0:7000", "a bare nodetool connects to 127.0.0.1:7000"
        assert (config.advertise, service["hostname"]) == (f"{name}:7000", name)
        assert {seed.partition(":")[0] for seed in config.seeds} < set(SERVICES)
        assert service["volumes"] == [f"{name}:{config.data_dir}"]
        assert f"VOLUME {config.data_dir}\n" in image


def test_nodes_in_docker_use_a_mounted_secret(monkeypatch: pytest.MonkeyPatch, secret_file: Path) -> None:
    ((secret_name, source),) = COMPOSE["secrets"].items()
    assert f"gossiper secret > deploy/{source['file']}\n" in read_page(DOCKER_GUIDE)
    assert f"/deploy/{Path(source['file']).parent}/" in (ROOT / ".gitignore").read_text().splitlines()
    for service in SERVICES.values():
        assert service["secrets"] == [secret_name]
        for name, value in service["environment"].items():
            monkeypatch.setenv(name, value.replace(f"/run/secrets/{secret_name}", str(secret_file)))
        assert_uses_secret(parse_serve_command(shlex.split(service["command"]), monkeypatch), secret_file)


def test_nodes_in_docker_are_read_only_and_return_after_docker_restarts() -> None:
    for service in SERVICES.values():
        assert service["restart"] == "unless-stopped", "a node exits with status 0 when Docker stops"
        assert service["read_only"]


def test_nodes_in_kubernetes_are_restricted_and_read_only() -> None:
    assert POD["securityContext"]["runAsNonRoot"]
    assert POD["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
    assert all(volume.keys() == {"name", "secret"} for volume in POD["volumes"])
    assert CONTAINER["securityContext"] == {
        "allowPrivilegeEscalation": False,
        "readOnlyRootFilesystem": True,
        "capabilities": {"drop": ["ALL"]},
    }


def test_image_installs_extras_that_exist() -> None:
    (extras,) = re.findall(r"/source\[(.*)\]", (DEPLOY / "Dockerfile").read_text())
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert set(extras.split(",")) <= set(project["optional-dependencies"])


def test_image_is_built_from_every_directory_of_the_wheel() -> None:
    """The build skips a missing directory without an error."""
    wheel = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["hatch"]["build"]["targets"]["wheel"]
    copied = re.findall(r"(?m)^!(.*)", (DEPLOY / "Dockerfile.dockerignore").read_text())
    assert set(wheel["only-include"]) <= set(copied)


def test_nodes_in_kubernetes_find_each_other(monkeypatch: pytest.MonkeyPatch) -> None:
    service = MANIFESTS["Service"]
    argv = [word.replace("$(POD_NAME)", "kvstore-1").replace("$(POD_NAMESPACE)", "shop") for word in CONTAINER["args"]]
    config = parse_serve_command(argv, monkeypatch)
    name, ports = service["metadata"]["name"], {port["name"]: port["containerPort"] for port in CONTAINER["ports"]}
    assert ports == {port["name"]: port["port"] for port in service["spec"]["ports"]}
    listeners = {"peers": config.listen, "clients": config.listen_clients, "web": config.listen_web or ""}
    assert ports == {key: parse_endpoint(endpoint)[1] for key, endpoint in listeners.items()}
    assert config.advertise == f"kvstore-1.{name}.shop.svc:{ports['peers']}"
    assert list(parse_entries(config.seeds)) == [f"dns:{name}:{ports['peers']}"]
    assert config.replication_factor is None, "the pods should still start after nodetool has changed the factor"
    assert POD["terminationGracePeriodSeconds"] > 2 * config.gossip_config().shutdown_grace_seconds
    paths = WebPage(Gossiper(GossipConfig(cluster_name="x", listen="127.0.0.1:0")))._routes
    probes = [CONTAINER[f"{name}Probe"]["httpGet"] for name in ("startup", "liveness", "readiness")]
    assert {probe["path"] for probe in probes} < set(paths)


def test_clients_in_kubernetes_are_sent_to_pods_that_are_ready() -> None:
    service = MANIFESTS["Service-clients"]
    (port,) = service["spec"]["ports"]
    assert not service["spec"].get("publishNotReadyAddresses")
    assert {"name": "clients", "containerPort": port["port"]} in CONTAINER["ports"]
    addresses = re.findall(r"[\w-]+:9042", read_page(KUBERNETES_GUIDE))
    assert set(addresses) == {f"{service['metadata']['name']}:{port['port']}"}


@pytest.mark.parametrize("kind", MANIFESTS)
def test_kubernetes_manifests_are_valid(kind: str) -> None:
    for version in ("1.31", "1.37"):
        kubernetes_validate.validate(MANIFESTS[kind], version, strict=True)
    spec = MANIFESTS[kind]["spec"]
    labels = spec["selector"].get("matchLabels", spec["selector"])
    assert labels == MANIFESTS["StatefulSet"]["spec"]["template"]["metadata"]["labels"]


def test_systemd_unit_and_node_settings_are_valid(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, secret_file: Path
) -> None:
    unit = (DEPLOY / "kvstore.service").read_text()
    (settings,) = find_code_blocks(SYSTEMD_GUIDE, "toml")
    (tmp_path / "node.toml").write_text(settings)
    ((credential, source),) = re.findall(r"(?m)^LoadCredential=(\w+):(.*)", unit)
    assert f"/dev/stdin {source}\n" in read_page(SYSTEMD_GUIDE)
    paths = {"/etc/kvstore.toml": tmp_path / "node.toml", f"${{CREDENTIALS_DIRECTORY}}/{credential}": secret_file}
    program, *argv = re.findall(r"(?m)^ExecStart=(.*)", unit)[0].split()
    config = parse_serve_command(["kvstore", *(str(paths.get(word, word)) for word in argv)], monkeypatch)
    assert_uses_secret(config, secret_file)
    assert f"nodetool -h {config.listen.removesuffix(':7000')} --secret-file {source} " in read_page(SYSTEMD_GUIDE)
    assert str(config.data_dir) == "/var/lib/" + re.findall(r"(?m)^StateDirectory=(.*)", unit)[0]
    if shutil.which("systemd-analyze") is None:
        pytest.skip("systemd-analyze is not installed")
    (tmp_path / "kvstore.service").write_text(unit.replace(program, sys.executable))
    result = subprocess.run(
        ["systemd-analyze", "verify", str(tmp_path / "kvstore.service")], capture_output=True, text=True, check=False
    )
    assert (result.returncode, result.stderr) == (0, "")


def test_application_in_docker_is_consistent(monkeypatch: pytest.MonkeyPatch, secret_file: Path) -> None:
    variables = dict(re.findall(r"-e (\w+)=(\S+)", read_page(DOCKER_GUIDE).replace("$name", "shop-1")))
    (path,) = re.findall(r"--mount .*target=([^,]+)", read_page(DOCKER_GUIDE))
    for name, value in variables.items():
        monkeypatch.setenv(name, value.replace(path, str(secret_file)))
    config = GossipConfig.from_env(cluster_name="shop", listen="127.0.0.1:0")
    assert (config.listen, config.advertise) == ("0.0.0.0:7000", "shop-1:7000")
    assert config.advertise in parse_entries(config.seeds)
    assert_uses_secret(config, secret_file)


def test_application_image_has_the_programs_of_the_deployment() -> None:
    (image,) = find_code_blocks(DOCKER_GUIDE, "dockerfile")
    web, worker = APPLICATION["Deployment", "shop"]["spec"]["template"]["spec"]["containers"]
    assert json.loads(re.findall(r"(?m)^CMD (.*)", image)[0]) == re.split("[ =]", " ".join(web["command"]))
    assert re.findall(r"examples/(\S+)", image) == [web["command"][1].replace(":app", ".py"), worker["command"][1]]


def test_application_manifests_are_valid() -> None:
    labels = APPLICATION["Deployment", "shop"]["spec"]["template"]["metadata"]["labels"]
    for manifest in APPLICATION.values():
        for version in ("1.31", "1.37"):
            kubernetes_validate.validate(manifest, version, strict=True)
        selector = manifest["spec"]["selector"]
        assert selector.get("matchLabels", selector).items() <= labels.items()


def test_application_pods_are_restricted_and_need_no_volume() -> None:
    pod = APPLICATION["Deployment", "shop"]["spec"]["template"]["spec"]
    assert "volumes" not in pod
    assert pod["securityContext"]["runAsNonRoot"]
    assert pod["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
    for container in pod["containers"]:
        assert container["securityContext"] == {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}


def test_application_has_30_seconds_to_stop() -> None:
    pod = APPLICATION["Deployment", "shop"]["spec"]["template"]["spec"]
    hook_seconds = pod["containers"][0]["lifecycle"]["preStop"]["sleep"]["seconds"]
    assert pod["terminationGracePeriodSeconds"] - hook_seconds >= 30
    (docker_seconds,) = re.findall(r"docker run .*--stop-timeout (\d+)", read_page(DOCKER_GUIDE))
    assert int(docker_seconds) >= 30


def test_old_and_new_application_pods_overlap() -> None:
    deployment, peers = APPLICATION["Deployment", "shop"]["spec"], APPLICATION["Service", "shop-peers"]["spec"]
    assert (peers["clusterIP"], peers["publishNotReadyAddresses"]) == ("None", True)
    assert deployment["strategy"]["rollingUpdate"]["maxUnavailable"] == 0
    assert deployment["minReadySeconds"] >= 30, "CoreDNS commonly caches an answer for 30 seconds"


@pytest.mark.parametrize("name", [DOCKER_GUIDE, KUBERNETES_GUIDE, SYSTEMD_GUIDE])
def test_shell_blocks_are_valid(name: str) -> None:
    """Docker, Kubernetes and systemd are not available here, so check the syntax, the files and our own commands."""
    script = "".join(find_code_blocks(name, "sh"))
    subprocess.run(["sh", "-n"], input=script, text=True, check=True)
    assert [path for path in re.findall(r"deploy/(?!private)\S+", script) if not (ROOT / path).exists()] == []
    assert set(re.findall(r"compose.yaml exec (\w+)", script)) <= set(SERVICES)
    commands = re.findall(r"(?m)[ /](kvstore|nodetool) ((?:-\S+ \S+ )*(?:put|status)\b.*)", script)
    assert commands
    for program, arguments in commands:
        main = cli.main if program == "kvstore" else nodetool
        assert main([*shlex.split(arguments), "--help"]) == 0, arguments
