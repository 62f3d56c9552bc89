"""Stand-ins for the containers of a compose file: network namespaces on a bridge, with names.

Three run the image's launcher under the name `etcd`, with what Patroni's compose file gives etcd.
"""

import ctypes
import os
import secrets
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import trio

from bench.clusters.netns import CLONE_NEWNET, Network
from tests.repository.deploy.stack import DEPLOY
from tests.support.waiting import BOUND_S, ELECTION_TIMEOUT_MS, block_until

MEMBERS = ("etcd1.example", "etcd2.example", "etcd3.example")
PROXY, INSIDE, OUTSIDE = "proxy.example", "app.example", "unknown.example"
NAMES = (*MEMBERS, PROXY, INSIDE, OUTSIDE)
NETWORKS = "10.77.0.0/30,10.77.0.4/31"
"""All addresses but that of OUTSIDE."""


class Containers:
    def __init__(self, directory, network, stack):
        self.directory, self._network, self._stack = directory, network, stack
        (directory / "hosts").write_text("".join(f"{self.address(name)} {name}\n" for name in NAMES))
        (directory / "etcd").symlink_to(DEPLOY / "container" / "launch")

    def address(self, name):
        return self._network.address(NAMES.index(name) + 1)

    def _namespace(self, name):
        return self._network.namespace(NAMES.index(name) + 1)

    def _inside(self, name, arguments):
        # `ip netns exec` has mounts of its own, so the machine's file is left alone.
        script = f'mount --bind {self.directory}/hosts /etc/hosts && exec "$@"'
        return [
            "ip",
            "netns",
            "exec",
            self._namespace(name),
            "sh",
            "-c",
            script,
            "sh",
            sys.executable,
            *arguments,
        ]

    def start(self, name, program, *arguments, **variables):
        log = self._stack.enter_context((self.directory / f"{name}.log").open("w"))
        command = self._inside(name, [self.directory / program, *arguments])
        process = subprocess.Popen(command, env=os.environ | variables, stdout=log, stderr=log)
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)

    def log(self, name):
        return (self.directory / f"{name}.log").read_text()

    def until_logged(self, name, text):
        block_until(lambda: text in self.log(name), lambda: self.log(name))

    def python(self, name, *arguments, **variables):
        """Run Python in a container, and return the completed process."""
        command, environment = self._inside(name, arguments), os.environ | variables
        return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=2 * BOUND_S)

    def run(self, name, function, *arguments):
        """Return the result of an async function whose connections come from this container."""

        def in_namespace():
            with open(f"/run/netns/{self._namespace(name)}") as namespace:
                assert ctypes.CDLL(None).setns(namespace.fileno(), CLONE_NEWNET) == 0
            return trio.run(function, *arguments)

        with ThreadPoolExecutor(1) as thread:
            return thread.submit(in_namespace).result()


@contextmanager
def composed(directory):
    """Yield the containers once the members and the proxy serve."""
    network = Network(secrets.token_hex(3), len(NAMES))
    with ExitStack() as stack:
        stack.callback(network.remove)
        network.make()
        containers = Containers(directory, network, stack)
        for name in MEMBERS:
            containers.start(
                *(name, "etcd", "--name", name, "--initial-advertise-peer-urls", f"http://{name}:2380"),
                ETCD_LISTEN_PEER_URLS="http://0.0.0.0:2380",
                ETCD_LISTEN_CLIENT_URLS="http://0.0.0.0:2379",
                ETCD_INITIAL_CLUSTER=",".join(f"{it}=http://{it}:2380" for it in MEMBERS),
                ETCD_DATA_DIR=str(directory / name),
                ETCD_ELECTION_TIMEOUT=str(ELECTION_TIMEOUT_MS),
                RAFTD_PLAINTEXT_NETWORKS=NETWORKS,
            )
        # Not by the launcher, which would give up root, and with it the access to this checkout.
        (directory / "proxy.py").write_text("from proxyd.main import main\nmain()\n")
        endpoints = ",".join(f"{name}:2379" for name in MEMBERS)
        containers.start(
            *(PROXY, "proxy.py", "--endpoints", endpoints, "--listen-addr", f"{PROXY}:2379"),
            *("--listen-http-addr", "0.0.0.0:8080", "--plaintext-networks", NETWORKS),
        )
        for name in MEMBERS:
            containers.until_logged(name, "ready to serve client requests")
        containers.until_logged(PROXY, "leader changed")
        yield containers
