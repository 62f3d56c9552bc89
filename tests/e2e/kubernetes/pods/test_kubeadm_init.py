"""`kubeadm init` starts a control plane on the image, with the patch of the guide."""

import re
import subprocess

import pytest
import yaml

from raftd.store.files.directory import DATA_FILE
from tests.e2e.kubernetes.pods.node import DIRECTORY, IMAGE, ROOT, get, run, start
from tests.support.waiting import block_until

pytestmark = pytest.mark.needs("pods", "root")

GUIDE = (ROOT / "docs/guides/kubernetes.md").read_text().split("## In kubeadm's etcd pod")[1]
KUBELET = """
until [ -e /var/lib/kubelet/config.yaml -a -e /etc/kubernetes/kubelet.conf ]; do sleep 0.2; done
setsid --fork kubelet --config /var/lib/kubelet/config.yaml --kubeconfig /etc/kubernetes/kubelet.conf \\
    --node-ip 10.244.0.1 --volume-plugin-dir /var/lib/flex >/var/log/kubelet.log 2>&1
"""
"""The node has no systemd that would start it."""


def configuration(patches):
    """Return what kubeadm needs to know about a node without a registry."""
    api = {"apiVersion": "kubeadm.k8s.io/v1beta4"}
    node = {
        "kind": "InitConfiguration",
        "localAPIEndpoint": {"advertiseAddress": "10.244.0.1"},
        "nodeRegistration": {"imagePullPolicy": "Never"},
        "patches": {"directory": str(patches)},
        "skipPhases": ["preflight", "addon"],
    }
    cluster = {
        "kind": "ClusterConfiguration",
        "kubernetesVersion": run("kubeadm", "version", "-o", "short").strip().partition("-")[0],
        "imageRepository": "localhost",
        "encryptionAlgorithm": "ECDSA-P256",
    }
    kubelet = yaml.safe_load(run("cat", "/etc/kubernetes/kubelet.yaml"))
    return yaml.safe_dump_all([api | node, api | cluster, kubelet])


def store_containers():
    selector = 'labels."io.kubernetes.container.name"==etcd'
    return set(run("ctr", "containers", "list", "--quiet", selector).split())


def test_the_control_plane_runs_and_keeps_its_data_over_a_restart(bare_node, tmp_path):
    (name,) = re.findall(r"`/etc/kubernetes/patches/(\S+)`", GUIDE)
    patch = re.search(r"```yaml\n(.+?)```", GUIDE, re.DOTALL)[1]
    (tmp_path / "patches").mkdir()
    (tmp_path / "patches" / name).write_text(re.sub(r"REGISTRY/raftd:[\w.]+", IMAGE, patch))
    (tmp_path / "kubeadm.yaml").write_text(configuration(tmp_path / "patches"))
    with start("sh", "-c", KUBELET, stdin=subprocess.DEVNULL) as starter:
        try:
            run("kubeadm", "init", "--config", tmp_path / "kubeadm.yaml")
        finally:
            starter.kill()
    run("kubectl", "create", "configmap", "kept", "--from-literal=key=value")
    pod = ("--namespace=kube-system", "pod/etcd-node")
    run("kubectl", "wait", "--for=create", *pod, "--timeout=120s")
    run("kubectl", "wait", "--for=condition=Ready", *pod, "--timeout=120s")
    assert get(*pod)["spec"]["containers"][0]["image"] == IMAGE
    assert (DIRECTORY / "state/lib/etcd" / DATA_FILE).exists()

    (container,) = store_containers()
    run("ctr", "tasks", "kill", "--signal=SIGKILL", container)
    block_until(lambda: store_containers() - {container})
    block_until(lambda: start("kubectl", "get", "--raw=/readyz/etcd").wait() == 0)
    assert get("configmap", "kept")["data"] == {"key": "value"}
    run("kubectl", "create", "configmap", "later")
