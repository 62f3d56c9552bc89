"""Three members start from the certificates and manifests that kubeadm writes, under kubeadm's API server."""

import json
import secrets
import shutil
import sys
from base64 import b64decode

import pytest
import trio
import yaml

from bench.clusters import process
from bench.clusters.netns import Network
from tests.e2e.kubernetes.control_plane import PROGRAMS
from tests.support.processes.commands import run
from tests.support.waiting import BOUND_S

pytestmark = [
    pytest.mark.processes,
    pytest.mark.needs("kubernetes", "root", "ip", "curl"),
]

NUMBERS = (1, 2, 3)
PKI = "etc/kubernetes/pki"


class Machine:
    """A network namespace, and a directory that stands for its root file system."""

    def __init__(self, network, directory, number):
        self.name, self.address = f"n{number}", network.address(number)
        self.root = directory / self.name
        self.prefix = network.prefixes[self.name]
        self.pods = {}

    async def configure(self):
        version = (await run(str(PROGRAMS / "kubeadm"), "version", "-o", "short")).stdout.strip()
        peers = ",".join(f"n{number}=https://{Network.address(number)}:2380" for number in NUMBERS)
        api = {"apiVersion": "kubeadm.k8s.io/v1beta4"}
        node = {
            "kind": "InitConfiguration",
            "nodeRegistration": {"name": self.name, "criSocket": "unix:///absent"},
            "localAPIEndpoint": {"advertiseAddress": self.address},
        }
        cluster = {
            "kind": "ClusterConfiguration",
            "kubernetesVersion": version.partition("-")[0].partition("+")[0],
            "encryptionAlgorithm": "ECDSA-P256",
            "etcd": {"local": {"extraArgs": [{"name": "initial-cluster", "value": peers}]}},
        }
        self.root.mkdir(exist_ok=True)
        (self.root / "kubeadm.yaml").write_text(yaml.safe_dump_all([api | node, api | cluster]))
        for phase in ("certs all", "kubeconfig super-admin", "etcd local", "control-plane apiserver"):
            arguments = ("init", "phase", *phase.split(), "--config=/kubeadm.yaml", f"--rootfs={self.root}")
            done = await run(*self.prefix, str(PROGRAMS / "kubeadm"), *arguments)
            assert done.status == 0, done

    def container(self, pod):
        manifest = yaml.safe_load((self.root / f"etc/kubernetes/manifests/{pod}.yaml").read_text())
        return manifest["spec"]["containers"][0]

    def start(self, pod, *program):
        """Run a manifest's command with another program, and with its paths below `root`."""
        flags = [flag.replace("=/", f"={self.root}/") for flag in self.container(pod)["command"][1:]]
        self.pods[pod] = process.start([*program, *flags], self.root / f"{pod}.log", prefix=self.prefix)

    async def fetch(self, url, *flags):
        """Retry a request until it succeeds, and return the body."""
        with trio.fail_after(BOUND_S):
            while (
                done := await run(*self.prefix, "curl", "--silent", "--fail", "--noproxy", "*", *flags, url)
            ).status:
                assert all(it.poll() is None for it in self.pods.values()), f"see the logs in {self.root}"
                await trio.sleep(0.2)
        return done.stdout

    async def pass_probes(self, pod):
        container = self.container(pod)
        ports = {port["name"]: port["containerPort"] for port in container.get("ports", ())}
        for kind in ("startupProbe", "livenessProbe", "readinessProbe"):
            get = container[kind]["httpGet"]
            port = ports.get(get["port"], get["port"])
            await self.fetch(f"{get['scheme'].lower()}://{get['host']}:{port}{get['path']}", "--insecure")

    async def ask_api_server(self, path, *flags):
        user = yaml.safe_load((self.root / "etc/kubernetes/super-admin.conf").read_text())["users"][0]["user"]
        admin = self.root / "admin.pem"
        admin.write_bytes(b64decode(user["client-certificate-data"]) + b64decode(user["client-key-data"]))
        tls = ("--cacert", f"{self.root}/{PKI}/ca.crt", "--cert", str(admin))
        return await self.fetch(f"https://{self.address}:6443{path}", *tls, *flags)


@pytest.fixture
def machines(tmp_path):
    network = Network(secrets.token_hex(3), len(NUMBERS))
    made = [Machine(network, tmp_path, number) for number in NUMBERS]
    try:
        network.make()
        yield made
    finally:
        for machine in made:
            for pod in machine.pods.values():
                pod.kill()
                pod.wait()
        network.remove()


async def test_the_manifests_of_kubeadm_start_a_cluster(machines):
    first, *others = machines
    await first.configure()
    for machine in others:
        (machine.root / PKI / "etcd").mkdir(parents=True)
        for name in ("ca.crt", "ca.key"):
            shutil.copy(first.root / PKI / "etcd" / name, machine.root / PKI / "etcd")
        await machine.configure()
    for machine in machines:
        machine.start("etcd", sys.executable, "-m", "raftd")
    for machine in machines:
        await machine.pass_probes("etcd")
    first.start("kube-apiserver", str(PROGRAMS / "kube-apiserver"))
    await first.pass_probes("kube-apiserver")
    for machine in others:  # each is away once
        member = machine.pods.pop("etcd")
        member.kill()
        await process.wait(member)
        body = json.dumps({"metadata": {"name": f"without-{machine.name}"}})
        await first.ask_api_server("/api/v1/namespaces", "--json", body)
        machine.start("etcd", sys.executable, "-m", "raftd")
        await machine.pass_probes("etcd")
    listed = json.loads(await first.ask_api_server("/api/v1/namespaces"))
    assert {"without-n2", "without-n3"} <= {it["metadata"]["name"] for it in listed["items"]}
