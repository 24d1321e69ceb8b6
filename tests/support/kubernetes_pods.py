"""Runs the pods of ``deploy/`` as processes, and checks them: ``kubernetes_pods.py SCENARIO DIRECTORY``.

Run it as a program in new network and mount namespaces, because it replaces the name server and uses the real ports.
The arguments, names, probes and certificates all come from the manifests. Only the wildcard listen address is replaced,
so that each pod has its own loopback address.
"""

import asyncio
import http.client
import os
import re
import socket
import ssl
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, ExitStack, closing
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import dns.message
import dns.rcode
import dns.rdatatype
import dns.rrset
import httpx
import yaml
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID
from foreign_certificates import KeyPair, issue, make_key_usage, mount_secret
from relays import Relay

from gossiper_tools.kvstore import KeyValueClient, KvStoreError
from peerkit.tls.secret import generate_secret

DEPLOY = Path(__file__).parents[2] / "deploy"
KUSTOMIZATION = yaml.safe_load((DEPLOY / "kustomization.yaml").read_text())
NAMESPACE = KUSTOMIZATION["namespace"]
EXTENDED_USAGES = {"server auth": ExtendedKeyUsageOID.SERVER_AUTH, "client auth": ExtendedKeyUsageOID.CLIENT_AUTH}
DEADLINE_SECONDS = 40
APPLICATION = {
    (manifest["kind"], manifest["metadata"]["name"]): manifest
    for manifest in yaml.safe_load_all((DEPLOY / "application.yaml").read_text())
}


def build_manifests(patches: Sequence[Any]) -> dict[tuple[str, str], Any]:
    """Return the manifests by kind and name, after applying the JSON ``patches`` of a kustomization."""
    manifests = {
        (manifest["kind"], manifest["metadata"]["name"]): manifest
        for name in KUSTOMIZATION["resources"]
        for manifest in yaml.safe_load_all((DEPLOY / name).read_text())
    }
    for patch in patches:
        for operation in yaml.safe_load(patch["patch"]):
            *parents, key = operation["path"].split("/")[1:]
            target = manifests[patch["target"]["kind"], patch["target"]["name"]]
            for part in parents:
                target = target[int(part) if part.isdigit() else part]
            key = int(key) if key.isdigit() else key
            match operation["op"]:
                case "add" if key == "-":
                    target.append(operation["value"])
                case "replace":
                    target[key] = operation["value"]
                case "remove":
                    del target[key]
                case name:
                    assert (name, target[key]) == ("test", operation["value"])
    return manifests


MANIFESTS = build_manifests(KUSTOMIZATION["patches"])
CERTIFICATES = {item["spec"]["secretName"]: item["spec"] for key, item in MANIFESTS.items() if key[0] == "Certificate"}


def issue_secret(name: str, authorities: dict[str, KeyPair], directory: Path) -> KeyPair:
    """Issue the Certificate of the Secret ``name`` as cert-manager does, and mount it under ``directory``."""
    spec = CERTIFICATES[name]
    issuer_spec = MANIFESTS["Issuer", spec["issuerRef"]["name"]]["spec"]
    issuer = None if "selfSigned" in issuer_spec else authorities[issuer_spec["ca"]["secretName"]]
    usages = spec.get("usages", ["digital signature", "key encipherment"]) + ["key cert sign"] * spec.get("isCA", False)
    extended_usages = [EXTENDED_USAGES[usage] for usage in usages if usage in EXTENDED_USAGES]
    assert (spec["privateKey"]["algorithm"], spec["privateKey"]["size"]) == ("ECDSA", 256)
    pair = issue(
        issuer,
        *spec.get("uris", ()),
        subject=f"CN={spec['commonName']}" if "commonName" in spec else "",
        hosts=[
            *map(x509.DNSName, spec.get("dnsNames", ())),
            *(x509.IPAddress(ip_address(host)) for host in spec.get("ipAddresses", ())),
        ],
        key=ec.generate_private_key(ec.SECP256R1()),
        is_ca=spec.get("isCA", False),
        hours=(0, int(spec["duration"].removesuffix("h"))),
        extensions=[
            make_key_usage(*(usage.replace(" ", "_") for usage in usages)),
            *([x509.ExtendedKeyUsage(extended_usages)] if extended_usages else []),
        ],
    )
    mount_secret(directory / name, [pair], issuer or pair)
    return pair


def get_secret_name(volume: Any) -> str:
    """Return the name of the Secret in a plain or a projected volume."""
    return str(
        volume["secret"]["secretName"] if "secret" in volume else volume["projected"]["sources"][0]["secret"]["name"]
    )


class Pod:
    """One pod of the StatefulSet, with its own address, volumes and directory for temporary files."""

    def __init__(self, stateful_set: Any, index: int, directory: Path) -> None:
        self.name, self.address = f"{stateful_set['metadata']['name']}-{index}", f"127.0.0.{index + 2}"
        self.directory = directory / self.name
        self.directory.mkdir()
        spec = stateful_set["spec"]["template"]["spec"]
        (self.container,) = spec["containers"]
        self.ports = {port["name"]: port["containerPort"] for port in self.container["ports"]}
        fields = {"metadata.name": self.name, "metadata.namespace": NAMESPACE}
        volumes = {volume["name"]: directory / get_secret_name(volume) for volume in spec["volumes"]}

        def map_paths(text: str) -> str:
            for mount in self.container["volumeMounts"]:
                source = volumes.get(mount["name"], self.directory / mount["name"])
                text = re.sub(rf"(?m)(^|=){mount['mountPath']}(?=/|$)", rf"\g<1>{source}", text)
            return text

        variables = {
            item["name"]: map_paths(item.get("value") or fields[item["valueFrom"]["fieldRef"]["fieldPath"]])
            for item in self.container["env"]
        }
        # Pods share no private secret of their user.
        self.environment = os.environ | variables | dict.fromkeys(("TMPDIR", "XDG_STATE_HOME"), str(self.directory))
        text = re.sub(r"\$\((\w+)\)", lambda match: variables[match[1]], "\n".join(self.container["args"]))
        self.arguments = map_paths(text).replace("0.0.0.0", self.address).splitlines()

    def start(self, stack: ExitStack) -> subprocess.Popen[bytes]:
        program, *arguments = self.arguments
        command = [str(Path(sys.executable).with_name(program)), *arguments, "--interval-seconds=0.2"]
        process = stack.enter_context(subprocess.Popen(command, env=self.environment))
        stack.callback(process.kill)
        return process

    def passes_probe(self, name: str) -> bool:
        probe = self.container[f"{name}Probe"]["httpGet"]
        with closing(http.client.HTTPConnection(self.address, self.ports[probe["port"]], timeout=10)) as connection:
            try:
                connection.request("GET", probe["path"], headers={"User-Agent": "kube-probe/1.33"})
                return connection.getresponse().status == 200
            except OSError:
                return False

    def run(self, program: str, *arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
        """Run a command as ``kubectl exec`` does."""
        command = [str(Path(sys.executable).with_name(program)), *arguments]
        return subprocess.run(
            command,
            env=self.environment | variables,
            stdout=subprocess.PIPE,
            text=True,
            timeout=DEADLINE_SECONDS,
            check=False,
        )

    def run_nodetool(self, *arguments: str) -> str:
        """Run a bare ``nodetool``. The pods share one loopback interface here, so a relay stands in for this pod's."""
        port = self.ports["peers"]
        assert f"--listen=0.0.0.0:{port}" in self.container["args"]

        async def run_with_relay() -> subprocess.CompletedProcess[str]:
            async with AsyncExitStack() as stack:
                await Relay(port, host=self.address).serve(stack, port)
                return await asyncio.to_thread(self.run, "nodetool", *arguments)

        result = asyncio.run(run_with_relay())
        result.check_returncode()
        return result.stdout


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + DEADLINE_SECONDS
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.1)


def start_name_server(addresses: dict[str, list[str]], directory: Path) -> None:
    """Resolve full names as the cluster's DNS does, and shorter ones through the search list that a pod gets."""
    search_list = f"{NAMESPACE}.svc.cluster.local svc.cluster.local cluster.local"
    (directory / "resolv.conf").write_text(f"nameserver 127.0.0.1\nsearch {search_list}\noptions ndots:5\n")
    subprocess.run(["mount", "--bind", str(directory / "resolv.conf"), "/etc/resolv.conf"], check=True)
    server = socket.socket(type=socket.SOCK_DGRAM)
    server.bind(("127.0.0.1", 53))

    def serve() -> None:
        while True:
            data, client = server.recvfrom(4096)
            response = dns.message.make_response(dns.message.from_wire(data), recursion_available=True)
            (question,) = response.question
            if (name := str(question.name).lower()) not in addresses:
                response.set_rcode(dns.rcode.NXDOMAIN)
            elif question.rdtype == dns.rdatatype.A:
                response.answer.append(dns.rrset.from_text(question.name, 5, "IN", "A", *addresses[name]))
            server.sendto(response.to_wire(), client)

    threading.Thread(target=serve, daemon=True).start()


def fetch_certificate(pod: Pod, client_directory: Path) -> bytes | None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(client_directory / "ca.crt")
    context.load_cert_chain(client_directory / "tls.crt", client_directory / "tls.key")
    context.set_alpn_protocols(["h2"])
    with (
        socket.create_connection((pod.address, pod.ports["clients"]), timeout=10) as connection,
        context.wrap_socket(connection, server_hostname="kvstore") as tls_socket,
    ):
        return tls_socket.getpeercert(binary_form=True)


def start_pods(stateful_set: Any, directory: Path, stack: ExitStack) -> tuple[list[Pod], list[subprocess.Popen[bytes]]]:
    """Start the name server and the pods, and wait until they have formed a cluster."""
    pods = [Pod(stateful_set, index, directory) for index in range(stateful_set["spec"]["replicas"])]
    domain = f"{stateful_set['spec']['serviceName']}.{NAMESPACE}.svc.cluster.local."
    addresses = {f"{pod.name}.{domain}": [pod.address] for pod in pods}
    for name in (name for kind, name in MANIFESTS if kind == "Service"):
        addresses[f"{name}.{NAMESPACE}.svc.cluster.local."] = [pod.address for pod in pods]
    start_name_server(addresses, directory)
    processes = [pod.start(stack) for pod in pods]
    wait_until(lambda: all(pod.passes_probe(name) for pod in pods for name in ("startup", "liveness", "readiness")))
    wait_until(lambda: pods[0].run_nodetool("status").count("\nUN ") == len(pods))
    return pods, processes


def can_write(address: str, **credentials: Any) -> bool:
    with KeyValueClient(address, **credentials) as client:
        try:
            client.put(b"city", b"Paris")
        except KvStoreError:
            return False
    return True


def check_pods_with_secret(directory: Path, stack: ExitStack) -> None:
    guide = (DEPLOY.parent / "docs" / "deployment.md").read_text()
    ((name, key),) = re.findall(r"kubectl create secret generic (kvstore\S+) --from-file=(\w+)=", guide)
    secret_file = directory / name / key
    secret_file.parent.mkdir()
    secret_file.write_text(generate_secret() + "\n")
    pods, _ = start_pods(build_manifests([])["StatefulSet", "kvstore"], directory, stack)

    assert pods[0].run("kvstore", "put", "city", "Rome", KVSTORE_NODE=f"{pods[0].address}:9042").returncode == 0
    assert "Rome" in pods[1].run("kvstore", "get", "city", KVSTORE_NODE=f"{pods[1].address}:9042").stdout
    assert can_write("kvstore-clients:9042", secret_file=secret_file)
    assert not can_write("kvstore:9042", secret=generate_secret())
    assert not can_write("kvstore:9042", plaintext=True)


def check_pods_with_certificates(directory: Path, stack: ExitStack) -> None:
    secrets: dict[str, KeyPair] = {}
    for name in CERTIFICATES:
        secrets[name] = issue_secret(name, secrets, directory)
    stateful_set = MANIFESTS["StatefulSet", "kvstore"]
    pods, processes = start_pods(stateful_set, directory, stack)
    client_directory = directory / "kvstore-client"
    for service in ("kvstore", "kvstore-clients"):
        for name in (service, f"{service}.{NAMESPACE}.svc", f"{service}.{NAMESPACE}.svc.cluster.local"):
            assert can_write(f"{name}:9042", tls=client_directory)

    # cert-manager renews the shared certificate with a new key, the old one is denied, and one pod is recreated.
    renewed = issue_secret("kvstore-node", secrets, directory)
    wait_until(lambda: all(fetch_certificate(pod, client_directory) == renewed.der for pod in pods))
    project_deny_list(stateful_set, directory, secrets["kvstore-node"].pem.decode())
    processes[1].terminate()
    assert processes[1].wait(DEADLINE_SECONDS) == 0
    processes[1] = pods[1].start(stack)
    wait_until(lambda: pods[1].passes_probe("readiness"))
    wait_until(lambda: pods[1].run_nodetool("status").count("\nUN ") == len(pods))
    with KeyValueClient(f"{pods[1].name}.kvstore.{NAMESPACE}.svc:9042", tls=client_directory) as client:
        row = client.get(b"city")
        assert row is not None
        assert row.value == b"Paris"

    project_deny_list(stateful_set, directory, CERTIFICATES["kvstore-client"]["uris"][0])
    wait_until(lambda: not can_write("kvstore:9042", tls=client_directory))

    # nodetool in a pod removes another pod that is gone for good.
    (host_id,) = re.findall(r"(?m)^ID +: (\S+)", pods[2].run_nodetool("info"))
    processes[2].terminate()
    wait_until(lambda: "\nDN " in pods[0].run_nodetool("status"))
    pods[0].run_nodetool("removenode", host_id)
    wait_until(lambda: host_id not in pods[1].run_nodetool("status"))
    assert all(pod.passes_probe("readiness") for pod in pods[:2])


def project_deny_list(stateful_set: Any, directory: Path, text: str) -> None:
    """Add the ConfigMap that the guide creates to the projected volume of the pods."""
    guide = (DEPLOY.parent / "docs" / "deployment.md").read_text()
    ((name, key),) = re.findall(r"kubectl create configmap (\S+) --from-file=(\S+)", guide)
    (volume,) = stateful_set["spec"]["template"]["spec"]["volumes"]
    assert {"configMap": {"name": name, "optional": True}} in volume["projected"]["sources"]
    mount = directory / get_secret_name(volume)
    (mount / "..data" / "new").write_text(text)
    (mount / "..data" / "new").replace(mount / "..data" / key)
    if not (mount / key).is_symlink():
        (mount / key).symlink_to(f"..data/{key}")


class ApplicationPod:
    """One pod of the Deployment. It starts on construction, and shares no file with another pod."""

    def __init__(self, address: str, secret: str, directory: Path, stack: ExitStack) -> None:
        self.address = address
        self._directory = directory / address
        self._directory.mkdir()
        for path in (DEPLOY.parent / "examples").glob("container_*.py"):
            (self._directory / path.name).write_text(path.read_text().replace("0.0.0.0", address))
        self.client = stack.enter_context(httpx.Client(base_url=f"http://{address}:8000", trust_env=False, timeout=10))
        self._containers = APPLICATION["Deployment", "shop"]["spec"]["template"]["spec"]["containers"]
        self._processes = [self._start(container, secret, stack) for container in self._containers]

    def _start(self, container: Any, secret: str, stack: ExitStack) -> subprocess.Popen[bytes]:
        guide = (DEPLOY.parent / "docs" / "deployment.md").read_text()
        variables = {"XDG_STATE_HOME": str(self._directory), "GOSSIPER_INTERVAL_SECONDS": "0.2"}
        for item in container["env"]:
            match item.get("valueFrom"):
                case {"fieldRef": {"fieldPath": "status.podIP"}}:
                    value = self.address
                case {"secretKeyRef": {"name": name, "key": key}}:
                    assert f"create secret generic {name} --from-file={key}=" in guide
                    value = secret
                case _:
                    value = re.sub(r"\$\((\w+)\)", lambda match: variables[match[1]], item["value"])
            variables[item["name"]] = value.replace("0.0.0.0", self.address)
        program, *arguments = (word.replace("0.0.0.0", self.address) for word in container["command"])
        command = [str(Path(sys.executable).with_name(program)), *arguments]
        with (self._directory / f"{container['name']}.log").open("w") as log:
            process = subprocess.Popen(command, env=os.environ | variables, cwd=self._directory, stdout=log)
        stack.enter_context(process)
        stack.callback(process.kill)
        return process

    def probe(self) -> set[int]:
        """Return the HTTP statuses of the readiness probes, or an empty set if a container does not reply."""
        statuses = set()
        for container in self._containers:
            probe = container["readinessProbe"]["httpGet"]
            (port,) = (item["containerPort"] for item in container["ports"] if item["name"] == probe["port"])
            try:
                statuses.add(self.client.get(f"http://{self.address}:{port}{probe['path']}").status_code)
            except httpx.TransportError:
                return set()
        return statuses

    def list_periods(self) -> list[str]:
        return re.findall(r"report for (.*): ", (self._directory / "worker.log").read_text())

    def stop(self) -> None:
        web, worker = self._processes
        web.terminate()
        worker.terminate()
        web.wait(DEADLINE_SECONDS)
        assert worker.wait(DEADLINE_SECONDS) == 0, "as process 1, a worker without a handler would ignore SIGTERM"


def check_rollout_of_one_replica(directory: Path, stack: ExitStack) -> None:
    secret, answer = generate_secret(), ["127.0.0.2"]
    start_name_server({f"shop-peers.{NAMESPACE}.svc.cluster.local.": answer}, directory)
    old = ApplicationPod("127.0.0.2", secret, directory, stack)
    wait_until(lambda: old.probe() == {200})
    old.client.patch("/flags", json={"dark mode": True}).raise_for_status()

    # A stale answer names only a pod that is gone. The new pod must not become ready with an empty map.
    answer[:] = ["127.0.0.9"]
    new = ApplicationPod("127.0.0.3", secret, directory, stack)
    wait_until(new.probe)
    assert new.probe() == {503}
    answer[:] = [old.address]
    wait_until(lambda: new.probe() == {200})
    assert new.client.get("/flags").json() == {"dark mode": True}
    owners = {new.client.post(f"/counters/{key}").json()["owner"] for key in range(50)}
    assert owners == {f"{old.address}:7000", f"{new.address}:7000"}

    wait_until(lambda: old.list_periods() + new.list_periods())
    old.stop()
    wait_until(new.list_periods)
    assert set(old.list_periods()).isdisjoint(new.list_periods())
    assert new.probe() == {200}
    assert new.client.get("/flags").json() == {"dark mode": True}


SCENARIOS = {
    "secret": check_pods_with_secret,
    "cert-manager": check_pods_with_certificates,
    "application": check_rollout_of_one_replica,
}


def main(scenario: str, directory: str) -> None:
    assert [name for _, name in socket.if_nameindex() if name.startswith(("eth", "en", "wl"))] == [], "not isolated"
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    with ExitStack() as stack:
        SCENARIOS[scenario](Path(directory), stack)


if __name__ == "__main__":
    main(*sys.argv[1:])
