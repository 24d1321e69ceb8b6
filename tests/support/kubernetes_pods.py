"""Runs the pods of ``deploy/kustomization.yaml`` as processes, and checks that they work with TLS.

Run it as a program in new network and mount namespaces, because it replaces the name server and uses the real ports.
The arguments, names, probes and certificates all come from the manifests. Only the wildcard listen address is replaced,
so that each pod has its own loopback address.
"""

from __future__ import annotations

import http.client
import os
import re
import socket
import ssl
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import dns.message
import dns.rcode
import dns.rdatatype
import dns.rrset
import yaml
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID
from foreign_certificates import KeyPair, issue, make_key_usage, mount_secret

from gossiper_tools.kvstore import KeyValueClient

DEPLOY = Path(__file__).parents[2] / "deploy"
KUSTOMIZATION = yaml.safe_load((DEPLOY / "kustomization.yaml").read_text())
NAMESPACE = KUSTOMIZATION["namespace"]
EXTENDED_USAGES = {"server auth": ExtendedKeyUsageOID.SERVER_AUTH, "client auth": ExtendedKeyUsageOID.CLIENT_AUTH}
DEADLINE_SECONDS = 40


def build_manifests() -> dict[tuple[str, str], Any]:
    """Return the patched manifests by kind and name."""
    manifests = {
        (manifest["kind"], manifest["metadata"]["name"]): manifest
        for name in KUSTOMIZATION["resources"]
        for manifest in yaml.safe_load_all((DEPLOY / name).read_text())
    }
    for patch in KUSTOMIZATION["patches"]:
        for operation in yaml.safe_load(patch["patch"]):
            assert operation["op"] == "add"
            *parents, key = operation["path"].split("/")[1:]
            target = manifests[patch["target"]["kind"], patch["target"]["name"]]
            for part in parents:
                target = target[int(part) if part.isdigit() else part]
            if key == "-":
                target.append(operation["value"])
            else:
                target[key] = operation["value"]
    return manifests


MANIFESTS = build_manifests()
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
        hosts=list(map(x509.DNSName, spec.get("dnsNames", ()))),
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


class Pod:
    """One pod of the StatefulSet, with its own address, volumes and directory for temporary files."""

    def __init__(self, stateful_set: Any, index: int, directory: Path) -> None:
        self.name, self.address = f"{stateful_set['metadata']['name']}-{index}", f"127.0.0.{index + 2}"
        self.directory = directory / self.name
        self.directory.mkdir()
        spec = stateful_set["spec"]["template"]["spec"]
        (self.container,) = spec["containers"]
        self.ports = {port["name"]: port["containerPort"] for port in self.container["ports"]}
        self.environment = {**os.environ, "TMPDIR": str(self.directory)}
        fields = {"metadata.name": self.name, "metadata.namespace": NAMESPACE}
        variables = {item["name"]: fields[item["valueFrom"]["fieldRef"]["fieldPath"]] for item in self.container["env"]}
        secrets = {volume["name"]: directory / volume["secret"]["secretName"] for volume in spec["volumes"]}
        text = re.sub(r"\$\((\w+)\)", lambda match: variables[match[1]], "\n".join(self.container["args"]))
        for mount in self.container["volumeMounts"]:
            source = secrets.get(mount["name"], self.directory / mount["name"])
            text = re.sub(rf"(?m)={mount['mountPath']}$", f"={source}", text)
        self.arguments = text.replace("0.0.0.0", self.address).splitlines()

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

    def run_nodetool(self, *arguments: str) -> str:
        """Run nodetool as ``kubectl exec`` does."""
        command = [str(Path(sys.executable).with_name("nodetool")), *arguments]
        return subprocess.check_output(command, env=self.environment, text=True, timeout=DEADLINE_SECONDS)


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


def main(directory: Path) -> None:
    assert [name for _, name in socket.if_nameindex() if name.startswith(("eth", "en", "wl"))] == [], "not isolated"
    secrets: dict[str, KeyPair] = {}
    for name in CERTIFICATES:
        secrets[name] = issue_secret(name, secrets, directory)
    stateful_set = MANIFESTS["StatefulSet", "kvstore"]
    pods = [Pod(stateful_set, index, directory) for index in range(stateful_set["spec"]["replicas"])]
    service = stateful_set["spec"]["serviceName"]
    service_names = [service, f"{service}.{NAMESPACE}.svc", f"{service}.{NAMESPACE}.svc.cluster.local"]
    addresses = {f"{pod.name}.{service_names[2]}.": [pod.address] for pod in pods}
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    start_name_server({**addresses, f"{service_names[2]}.": [pod.address for pod in pods]}, directory)
    client_directory = directory / "kvstore-client"

    with ExitStack() as stack:
        processes = [pod.start(stack) for pod in pods]
        wait_until(lambda: all(pod.passes_probe(name) for pod in pods for name in ("startup", "liveness", "readiness")))
        wait_until(lambda: pods[0].run_nodetool("status").count("\nUN ") == len(pods))
        for name in service_names:
            with KeyValueClient(f"{name}:{pods[0].ports['clients']}", tls=client_directory) as client:
                client.put(b"city", b"Paris")

        # cert-manager renews the shared certificate with a new key, and then one pod is recreated.
        renewed = issue_secret("kvstore-node", secrets, directory)
        wait_until(lambda: all(fetch_certificate(pod, client_directory) == renewed.der for pod in pods))
        processes[1].terminate()
        assert processes[1].wait(DEADLINE_SECONDS) == 0
        processes[1] = pods[1].start(stack)
        wait_until(lambda: pods[1].passes_probe("readiness"))
        wait_until(lambda: pods[1].run_nodetool("status").count("\nUN ") == len(pods))
        with KeyValueClient(f"{pods[1].name}.{service_names[1]}:9042", tls=client_directory) as client:
            row = client.get(b"city")
            assert row is not None
            assert row.value == b"Paris"

        # The operator's certificate removes a pod that is gone for good.
        (host_id,) = re.findall(r"(?m)^ID +: (\S+)", pods[2].run_nodetool("info"))
        processes[2].terminate()
        wait_until(lambda: "\nDN " in pods[0].run_nodetool("status"))
        assert "still valid" in pods[0].run_nodetool(f"--tls={directory / 'kvstore-operator'}", "removenode", host_id)
        wait_until(lambda: host_id not in pods[1].run_nodetool("status"))
        assert all(pod.passes_probe("readiness") for pod in pods[:2])


if __name__ == "__main__":
    main(Path(sys.argv[1]))
