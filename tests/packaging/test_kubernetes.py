"""compose/kubernetes on a control plane on loopback. It has no kubelet, so no container runs."""

import json
import secrets
import shutil
import socket
import subprocess
from contextlib import ExitStack

import pytest

from tests.support.manifests import COMPONENT, FOLDER
from tests.support.processes import count_down, eventually

PROGRAMS = ("etcd", "kube-apiserver", "kube-controller-manager", "kubectl", "openssl")
MISSING = [each for each in PROGRAMS if shutil.which(each) is None]

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(900),
    pytest.mark.skipif(bool(MISSING), reason=f"not on PATH: {', '.join(MISSING)}"),
]


def free_ports(count):
    with ExitStack() as stack:
        servers = [
            stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)
        ]
        return [each.getsockname()[1] for each in servers]


@pytest.fixture(scope="module")
def kubectl(tmp_path_factory):
    """Runs kubectl against this control plane, whatever the user's own configuration names."""
    home, token = tmp_path_factory.mktemp("kubernetes"), secrets.token_hex(16)
    client, peer, api = (f"127.0.0.1:{port}" for port in free_ports(3))
    (home / "tokens").write_text(f"{token},admin,admin,system:masters\n")
    cluster = {"server": f"https://{api}", "certificate-authority": "certs/apiserver.crt"}
    config = {
        "clusters": [{"name": "test", "cluster": cluster}],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
    }
    (home / "config").write_text(json.dumps(config))
    subprocess.run(["openssl", "genrsa", "-out", "key", "2048"], cwd=home, check=True)

    def run(*words):
        command = ["kubectl", "--kubeconfig=config", "--cache-dir=cache", "-n", "headwater", *words]
        return subprocess.run(command, cwd=home, capture_output=True, text=True, check=False)

    with ExitStack() as stack:

        def start(line):
            log = stack.enter_context((home / f"{line.split()[0]}.log").open("w"))
            process = stack.enter_context(subprocess.Popen(line.split(), cwd=home, stderr=log))
            stack.callback(process.kill)

        start(
            f"etcd --listen-client-urls=http://{client} --advertise-client-urls=http://{client} "
            f"--listen-peer-urls=http://{peer}"
        )
        start(
            f"kube-apiserver --etcd-servers=http://{client} --secure-port={api.partition(':')[2]} "
            "--bind-address=127.0.0.1 --advertise-address=127.0.0.1 --cert-dir=certs "
            "--endpoint-reconciler-type=none --token-auth-file=tokens --authorization-mode=RBAC "
            "--service-account-key-file=key --service-account-signing-key-file=key "
            "--service-account-issuer=test"
        )
        ready = "--raw=/readyz"
        eventually(lambda: not run("get", ready).returncode, 300, f"an API server in {home}", 1)
        start(
            "kube-controller-manager --kubeconfig=config --secure-port=0 --leader-elect=false "
            "--controllers=deployment,replicaset,statefulset,disruption"
        )
        yield run


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    copy = shutil.copytree(FOLDER, tmp_path_factory.mktemp("manifests") / "kubernetes")
    shutil.copy(copy / "secret.env.example", copy / "secret.env")
    return copy


def test_the_manifests_are_accepted_and_their_pods_are_created(kubectl, folder):
    """Under the Pod Security Standard `restricted`, without an unknown field or a warning."""

    def items(kind):
        found = json.loads(kubectl("get", kind, "-o", "json").stdout)["items"]
        return {each["metadata"]["name"]: each for each in found}

    applied = kubectl("apply", "-k", folder, "--validate=strict", "--warnings-as-errors")
    assert applied.returncode == 0, applied.stderr
    wanted = sum(each["spec"]["replicas"] for each in items("deployment,statefulset").values())
    count_down(lambda: abs(wanted - len(items("pods"))), 300, "all pods are created", 1)

    pods, sources = items("pods"), items("configmap,secret")
    for pod in pods.values():
        (container,) = pod["spec"]["containers"]
        assert container["image"] == "registry.example/headwater:1"
        assert container["readinessProbe"]["httpGet"]["path"] == "/readyz"
        for (source,) in map(dict.values, container["envFrom"]):
            assert source.get("optional") or source["name"] in sources
    nodes = {name for name, pod in pods.items() if pod["metadata"]["labels"][COMPONENT] == "node"}
    assert nodes == {f"headwater-node-{number}" for number in range(3)}
    for name in nodes:
        (data,) = (each for each in pods[name]["spec"]["volumes"] if each["name"] == "data")
        assert data["persistentVolumeClaim"]["claimName"] == f"data-{name}"
    (retention,) = (pod["spec"] for name, pod in pods.items() if "retention" in name)
    mounts = {
        each["mountPath"]: each["name"] for each in retention["containers"][0]["volumeMounts"]
    }
    assert set(mounts) == {"/data", "/data/headwater/retention", "/tmp"}
    (cache,) = (v for v in retention["volumes"] if v["name"] == mounts["/data/headwater/retention"])
    assert cache["persistentVolumeClaim"]["claimName"] in items("pvc")

    def covered():
        return sorted(each["status"]["expectedPods"] for each in items("pdb").values())

    eventually(lambda: covered() == [2, 2, 2, 3], 300, "the budgets find their pods", 1)


def test_the_optional_part_adds_a_pod_monitor(kubectl, folder, tmp_path):
    copy = shutil.copytree(folder, tmp_path / "kubernetes")
    text = (copy / "kustomization.yaml").read_text()
    (copy / "kustomization.yaml").write_text(text.replace("# components:", "components:"))
    assert "kind: PodMonitor" in kubectl("kustomize", copy).stdout
    assert "kind: PodMonitor" not in kubectl("kustomize", folder).stdout
