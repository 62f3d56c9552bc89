"""Programs, packages and privileges that some tests need beside `make venv`, and the commands that provide
them.

A test names them in its marker: `@pytest.mark.needs("etcdctl", "root")`. `python3 tests/support/needs.py`
prints the Debian packages that this machine lacks; `.ci/run` installs them.
"""

import importlib.util
import os
import shutil

PACKAGES = {
    "blkid": "util-linux",
    "certutil": "libnss3-tools",
    "chromium": "chromium",
    "clientv3": "golang-etcd-server-dev",
    "curl": "curl",
    "debootstrap": "debootstrap",
    "etcd": "etcd-server",
    "etcdctl": "etcd-client",
    "gcc": "gcc libc6-dev",
    "go": "golang-go",
    "h2load": "nghttp2-client",
    "ip": "iproute2",
    "lsattr": "e2fsprogs",
    "mkfs.btrfs": "btrfs-progs",
    "mkfs.ext4": "e2fsprogs",
    "mkfs.xfs": "xfsprogs",
    "mount": "mount",
    "nft": "nftables",
    "nginx": "nginx-light libnginx-mod-stream",
    "openssl": "openssl",
    "promtool": "prometheus",
    "strace": "strace",
    "systemd-analyze": "systemd",
    "systemd-nspawn": "systemd-container",
    "unshare": "util-linux",
}
"""Debian packages by program."""

GO_CLIENT = "/usr/share/gocode/src/go.etcd.io/etcd/clientv3"

MODULES = {"boto3", "cfnlint", "moto"}
"""Python modules that `make venv EXTRAS=dev,aws` installs."""

PATH = f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin"
"""Includes the disk tools, which are not on the PATH of a Debian user."""


def reason_to_skip(name: str) -> str | None:
    """None if `name` is available here; otherwise what is missing and the command that provides it."""
    if name == "root":
        return None if os.geteuid() == 0 else "needs root: run it with sudo"
    if name == "kubernetes":
        found = bool(os.environ.get("KUBERNETES_PROGRAMS"))
        command = "tests/e2e/kubernetes/install.sh DIR; export KUBERNETES_PROGRAMS=DIR/bin"
    elif name == "pods":
        found, command = bool(os.environ.get("PODS")), "make test-pods"
    elif name == "image":
        found = bool(os.environ.get("IMAGE"))
        command = (
            "podman build --format docker -t raftd -f deploy/container/Containerfile .; export IMAGE=raftd"
        )
    elif name == "minio":
        found = bool(os.environ.get("S3_SERVER"))
        command = "tests/unit/backup/install_s3.sh DIR; export S3_SERVER=DIR/minio"
    elif name == "node-etcd3":
        found = os.path.isdir(f"{os.environ.get('NODE_PATH')}/etcd3")
        command = "tests/e2e/processes/stock_clients/node/install.sh DIR; export NODE_PATH=DIR/node_modules"
    elif name in MODULES:
        found, command = importlib.util.find_spec(name) is not None, "make venv EXTRAS=dev,aws"
    else:
        found = os.path.isdir(GO_CLIENT) if name == "clientv3" else bool(shutil.which(name, path=PATH))
        command = f"sudo apt-get install --no-install-recommends {PACKAGES[name]}"
    return None if found else f"{name} is missing; this installs it: {command}"


if __name__ == "__main__":
    for program, packages in PACKAGES.items():
        if reason_to_skip(program):
            print(packages)
