"""Checks that the pods of deploy/ work: the store with a secret or with certificates, and the application."""

import json
import shutil
import subprocess
import sys
import tempfile

import kubernetes_pods
import kubernetes_validate
import pytest
import yaml
from kubernetes_pods import CERTIFICATES, DEPLOY, MANIFESTS, NAMESPACE

pytestmark = pytest.mark.slow

ISOLATE = ["unshare", "--map-root-user", "--net", "--mount", "--pid", "--kill-child"]


def test_patched_stateful_set_is_valid_and_mounts_only_the_node_certificate() -> None:
    stateful_set = MANIFESTS["StatefulSet", "kvstore"]
    kubernetes_validate.validate(stateful_set, "1.31", strict=True)
    (volume,) = stateful_set["spec"]["template"]["spec"]["volumes"]
    (name,) = (source["secret"]["name"] for source in volume["projected"]["sources"] if "secret" in source)
    assert CERTIFICATES[name]["uris"] == ["spiffe://kvstore/node/kvstore"]


@pytest.mark.skipif(shutil.which("kustomize") is None, reason="kustomize is not installed")
def test_kustomize_builds_the_same_manifests_in_any_namespace() -> None:
    with tempfile.TemporaryDirectory() as directory:
        shutil.copytree(DEPLOY, directory, dirs_exist_ok=True)
        subprocess.run(["kustomize", "edit", "set", "namespace", "shop"], cwd=directory, check=True)
        built = yaml.safe_load_all(subprocess.check_output(["kustomize", "build", directory]))
    specs = {(manifest["kind"], manifest["metadata"]["name"]): manifest["spec"] for manifest in built}
    assert specs == {
        key: json.loads(json.dumps(manifest["spec"]).replace(f".{NAMESPACE}.", ".shop."))
        for key, manifest in MANIFESTS.items()
    }


@pytest.mark.parametrize("scenario", kubernetes_pods.SCENARIOS)
def test_pods_run_as_the_guide_describes(scenario: str) -> None:
    if not all(map(shutil.which, ("unshare", "ip"))) or subprocess.run([*ISOLATE, "true"], check=False).returncode:
        pytest.skip("this machine cannot create network and mount namespaces")
    with tempfile.TemporaryDirectory() as directory:
        subprocess.run(
            [*ISOLATE, sys.executable, kubernetes_pods.__file__, scenario, directory], check=True, timeout=110
        )
