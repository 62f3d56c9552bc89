"""The built image, in containers without a network. IMAGE names it, and CONTAINER_ENGINE is podman or
docker."""

import json
import os
import subprocess
from contextlib import contextmanager

import pytest

from tests.support.waiting import BOUND_S, block_until

pytestmark = [pytest.mark.processes, pytest.mark.needs("image", "root")]


def engine(*arguments):
    command = [os.environ.get("CONTAINER_ENGINE", "podman"), *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=2 * BOUND_S)


@contextmanager
def container(*flags):
    """Yield a function that runs etcdctl in a container, once that serves and is healthy."""
    image = os.environ["IMAGE"]
    started = engine("run", "--detach", "--network=none", "-eRAFTD_PLAINTEXT_NETWORKS=private", *flags, image)
    assert started.returncode == 0, started.stderr
    name = started.stdout.strip()
    try:
        block_until(
            lambda: "ready to serve" in engine("logs", name).stderr, lambda: engine("logs", name).stderr
        )
        _, check = json.loads(engine("inspect", name).stdout)[0]["Config"]["Healthcheck"]["Test"]
        assert engine("exec", name, "sh", "-c", check).returncode == 0
        yield lambda *arguments: engine("exec", name, "etcdctl", *arguments)
    finally:
        engine("rm", "--force", "--volumes", name)


@pytest.mark.parametrize("mount", ["/default.etcd", "/var/lib/etcd", "/bitnami/etcd", "/var/lib/raftd"])
def test_keys_outlast_the_container(tmp_path, mount):
    with container(f"--volume={tmp_path}:{mount}") as etcdctl:
        etcdctl("put", "key", "kept")
    with container(f"--volume={tmp_path}:{mount}") as etcdctl:
        assert etcdctl("get", "key").stdout == "key\nkept\n"


def test_a_root_password_is_all_that_bitnamis_file_needs(tmp_path):
    (tmp_path / "password").write_text("secret\n")
    with container(
        f"--volume={tmp_path}/password:/password", "-eETCD_ROOT_PASSWORD_FILE=/password"
    ) as etcdctl:
        put = ("--endpoints=127.0.0.2:2379", "put", "key", "value")  # only 0.0.0.0 includes this address
        assert "user name is empty" in etcdctl(*put).stderr
        assert etcdctl("--user=root:secret", *put).stdout == "OK\n"


@pytest.mark.parametrize(
    "flags",
    [
        ["-eETCD_LISTEN_PEER_URLS=http://127.0.0.1:2381"],
        ["-eETCD_LISTEN_METRICS_URLS=http://0.0.0.0:9379", "--user=1001", "--read-only"],
    ],
)
def test_it_is_healthy_with_other_ports(flags):
    with container(*flags) as etcdctl:
        assert etcdctl("put", "key", "value").stdout == "OK\n"
