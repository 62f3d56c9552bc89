"""The root file system that all test machines share: a minimal Debian with systemd and SSH.

As on a cloud's image, there is a user with sudo. The machines have no route out, so apt's mirror is a
directory, with the packages that `deliver` may ask for.
"""

import shutil
from pathlib import Path

from tests.e2e.machines.commands import call

SUITE = "bookworm"
PYTHONS = {"bookworm": "3.11", "trixie": "3.13"}
USER = "ubuntu"
PACKAGES = (
    *("systemd", "systemd-sysv", "dbus", "python3-venv", "openssh-server", "openssh-client", "iproute2"),
    *("curl", "nginx-light", "libnginx-mod-stream", "e2fsprogs", "sudo", "nftables", "make", "faketime"),
)
PREPARE = """
printf '#!/bin/sh\\nexit 101\\n' >/usr/sbin/policy-rc.d && chmod 755 /usr/sbin/policy-rc.d
export DEBIAN_FRONTEND=noninteractive
apt-get update -qq
apt-get install -qq --yes --no-install-recommends -o Dpkg::Options::=--force-unsafe-io {packages}
apt-get clean
mkdir /srv/mirror && cd /srv/mirror
apt-get download -qq -o APT::Sandbox::User=root python3-venv python{python}-venv \
    nginx nginx-common libnginx-mod-stream
echo 'deb [trusted=yes] file:/srv/mirror ./' >/etc/apt/sources.list
rm -r /var/lib/apt/lists/*
useradd --create-home --shell /bin/bash {user}
echo '{user} ALL=(ALL) NOPASSWD:ALL' >/etc/sudoers.d/90-cloud-init-users
systemctl disable nginx apt-daily.timer apt-daily-upgrade.timer e2scrub_all.timer e2scrub_reap fstrim.timer
rm /usr/sbin/policy-rc.d
: >/etc/machine-id
: >/etc/resolv.conf
echo '127.0.0.1 localhost' >/etc/hosts
"""


def bootstrap(root: Path, suite: str = SUITE) -> None:
    """Install Debian into `root`, from the host's mirror."""
    targets = ("apt-get", "indextargets", "--format", "$(REPO_URI)", "Origin: Debian", "Label: Debian")
    mirrors = sorted(call(*targets).split())[:1]
    call("unshare", "--mount", "debootstrap", "--variant=minbase", suite, root, *mirrors)
    shutil.copy("/etc/hosts", root / "etc")
    packages = " ".join(PACKAGES)
    call("chroot", root, "sh", "-ec", PREPARE.format(packages=packages, python=PYTHONS[suite], user=USER))
    (root / "srv/mirror/Packages").write_text(call("dpkg-scanpackages", ".", cwd=root / "srv/mirror"))
