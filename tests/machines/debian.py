"""The root file system that all test machines share: a minimal Debian with systemd and SSH."""

import shutil
from pathlib import Path

from tests.machines.commands import call

SUITE = "bookworm"
PACKAGES = (
    *("systemd", "systemd-sysv", "dbus", "python3-venv", "openssh-server", "openssh-client", "iproute2"),
    *("curl", "awscli", "nginx-light", "libnginx-mod-stream", "e2fsprogs"),
)
PREPARE = f"""
printf '#!/bin/sh\\nexit 101\\n' >/usr/sbin/policy-rc.d && chmod 755 /usr/sbin/policy-rc.d
apt-get update -qq
DEBIAN_FRONTEND=noninteractive apt-get install -qq --yes --no-install-recommends \\
    -o Dpkg::Options::=--force-unsafe-io {" ".join(PACKAGES)}
apt-get clean
systemctl disable nginx apt-daily.timer apt-daily-upgrade.timer e2scrub_all.timer e2scrub_reap fstrim.timer
rm /usr/sbin/policy-rc.d
: >/etc/machine-id
: >/etc/resolv.conf
echo '127.0.0.1 localhost' >/etc/hosts
"""


def bootstrap(root: Path) -> None:
    """Install Debian into `root`, from the host's mirror."""
    targets = ("apt-get", "indextargets", "--format", "$(REPO_URI)", "Origin: Debian", "Label: Debian")
    mirrors = sorted(call(*targets).split())[:1]
    call("unshare", "--mount", "debootstrap", "--variant=minbase", SUITE, root, *mirrors)
    shutil.copy("/etc/hosts", root / "etc")
    call("chroot", root, "sh", "-ec", PREPARE)
