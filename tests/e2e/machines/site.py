"""The machines of the install guide as a cloud hands them out, and a laptop that has only SSH.

A machine has no raftd, no compiler, no venv, no PyPI and little memory. Root cannot log in, and a firewall
outside the machine drops whatever is not allowed. The laptop reaches the machines only at public addresses,
which no interface has.
"""

import json
import os
import pty
import re
import select
import subprocess

from clientctl.tools.machines import source
from docs.generators.console import Step, sections
from tests.e2e.machines import debian
from tests.e2e.machines.commands import call
from tests.e2e.machines.debian import USER
from tests.e2e.machines.fleet import DELIVERY_BOUND_S, each
from tests.e2e.machines.images import ROOT
from tests.e2e.machines.manual import NODES, follow
from tests.support.programs import INSTALLABLE, archive_of

ADDRESSES = {"n1": 11, "n2": 12, "n3": 13, "p1": 10, "app": 20, "n4": 14, "n5": 15, "p2": 9, "app2": 21}
"""The last byte of each address in the guides."""
FIVE = (*NODES, "p1", "app")
SERVERS = (*NODES, "p1")
LAPTOP = "10.0.9.9"
HOME = f"/home/{USER}"
INSTALL = sections("guides/install.md")
NO_ROOT = (
    "no-port-forwarding,no-agent-forwarding,no-X11-forwarding,command=\"echo 'Please login as the user "
    f'\\"{USER}\\" rather than the user \\"root\\".\';echo;exit 142"'
)
"""What cloud-init puts before root's key."""
PAUSED_RENEWAL = "/usr/lib/systemd/system/raftd-renewal.timer.d/paused.conf"
SMALL = """
sed -E 's/^(MemTotal|MemAvailable):.*/\\1: 460000 kB/' /proc/meminfo >/run/meminfo
mount --bind /run/meminfo /proc/meminfo
"""
GROUP = """
flush ruleset
table ip group {{
    chain input {{ type filter hook input priority 0; iif lo accept
        ip saddr {laptop} tcp dport 22 accept; {rules}
        tcp flags & (syn | ack) == syn drop; }}
}}
"""
OPEN_PORTS = """
ip saddr 10.0.1.10 tcp dport 22 accept
ip saddr 10.0.1.0/24 tcp dport 5379 accept
ip saddr 10.0.1.9-10.0.1.15 tcp dport 2379 accept
ip saddr 10.0.1.11-10.0.1.15 tcp dport 2380 accept
"""
"""As in the guide's table."""
COMPILE_ONE = """sed -i '/^INTERPRETED/i COMPILED = ["raftd/shared/http2/frames.py"]'"""
"""One module shows that a delivery compiles. All of them would take minutes, for each change."""
CONFIRMS = "CLIENTCTL_DELIVER_YES"
PUBLIC = """
flush ruleset
table ip internet {{
    chain private {{ type filter hook output priority -300; ip daddr 10.0.1.0/24 drop; }}
    chain public {{ type nat hook output priority -100; {rules}; }}
}}
"""


class Site:
    """`releases` are layers of all machines. With `installer`, they have raftd when they boot, and the laptop
    has no checkout, which saves time."""

    def __init__(self, fleet, images, *releases, suite=debian.SUITE, installer=""):
        self.fleet, self.machines = fleet, fleet.machines
        self._layers, self._system = releases, images.system(suite)
        self._installer = installer
        self.laptop = self._create("laptop", LAPTOP, *([] if installer else [images.mirrors()]))
        self.laptop.is_laptop = True
        self.laptop.run("rm", "/etc/sudoers.d/90-cloud-init-users")
        # Lines are typed without a terminal, so this stands for the person's answer to `deliver`.
        self.laptop.shell(f"echo 'export {CONFIRMS}=true' >>~/.profile")
        self.laptop.run("install", "-d", "-o", USER, "/checkout")
        self.laptop.shell("mkdir -m 700 ~/.ssh && ssh-keygen -q -t ed25519 -N '' -f ~/cluster.pem")
        call(*fleet.argv("ip", "-n", "laptop", "route", "add", "203.0.113.0/24", "dev", "eth0"))
        self.give_public_addresses()
        if not installer:
            self._check_out()

    def __getitem__(self, name):
        return self.machines[name]

    def _create(self, name, address, *layers):
        machine = self.fleet.create(name, address, *layers, *self._layers, system=self._system)
        machine.boot()
        if self._installer:
            machine.shell(self._installer)
        return machine

    def _check_out(self):
        self.laptop.run(
            "runuser", "-u", USER, "--", "tar", "-xz", "-C", "/checkout", stdin=source.pack(ROOT).archive
        )
        self.laptop.write("/checkout/Makefile", (ROOT / "Makefile").read_text())
        self.laptop.shell(f"{COMPILE_ONE} deploy/release/hot_modules.py")
        # Each line is typed into a new shell.
        self.laptop.shell("echo '. /checkout/.venv/bin/activate 2>/dev/null' >>~/.profile")

    def check_out_release(self, commit):
        """Put a checkout of an earlier release on the laptop, and return its path."""
        checkout = f"{HOME}/{commit}"
        self.laptop.shell(f"mkdir {checkout}")
        archive = archive_of(commit, INSTALLABLE)
        self.laptop.run("runuser", "-u", USER, "--", "tar", "-x", "-C", checkout, stdin=archive)
        self.laptop.shell(f"{COMPILE_ONE} {checkout}/deploy/release/hot_modules.py")
        return checkout

    def launch(self, names, *, open_ports=OPEN_PORTS, small=True):
        """Start new machines, in the place of those that have these names."""
        key = self.laptop.path(f"{HOME}/cluster.pem.pub").read_text()

        def launch(name):
            if name in self.machines:
                self[name].halt()
            machine = self._create(name, f"10.0.1.{ADDRESSES[name]}")
            self.set_firewall(name, open_ports)
            machine.write("/root/.ssh/authorized_keys", f"{NO_ROOT} {key}")
            machine.shell(f"umask 077; mkdir ~/.ssh && echo '{key}' >~/.ssh/authorized_keys", as_user=True)
            if not self._installer:
                machine.shell("dpkg --purge $(dpkg-query --show --showformat '${Package} ' 'python3*-venv')")
            if small:
                machine.shell(SMALL)

        each(launch, names)

    def pause_daily_renewal(self):
        """Keep p1's timer from firing. Ten minutes after the boot, or at midnight, it would change the
        certificates during some test, or fail at a machine that the test has taken away."""
        self["p1"].write(PAUSED_RENEWAL, "[Timer]\nOnBootSec=\nOnCalendar=2100-01-01\n")
        self["p1"].shell("systemctl daemon-reload")

    def set_firewall(self, name, rules=OPEN_PORTS):
        self._load_rules(name, GROUP.format(laptop=LAPTOP, rules=rules))

    def give_public_addresses(self, offset=0):
        rules = (f"ip daddr 203.0.113.{it + offset} dnat to 10.0.1.{it}" for it in ADDRESSES.values())
        self._load_rules("laptop", PUBLIC.format(rules="; ".join(rules)))

    def _load_rules(self, name, rules):
        call(*self.fleet.argv("ip", "netns", "exec", name, "nft", "--file", "-"), stdin=rules.encode())

    def trust_host_keys(self):
        """All machines have the host key of their image."""
        self.laptop.shell('echo "* $(cat /etc/ssh/ssh_host_ed25519_key.pub)" >~/.ssh/known_hosts')

    def follow(self, steps):
        if self._installer:
            steps = [step for step in steps if not step.command.startswith("make programs")]
        return follow(self.fleet, steps)

    def install(self):
        """Launch the five machines, and follow the install guide."""
        self.launch(FIVE)
        self.trust_host_keys()
        for step in INSTALL["Five machines"]:
            self.follow([step])
            if step.command.startswith("clientctl deliver"):
                self.laptop.shell("clientctl doctor")  # at once, as the delivery advises

    def check_that_all_is_well(self, voters=3):
        self.follow(
            [Step("laptop", "clientctl doctor", f"All is well. {voters} of {voters} voters are healthy…")]
        )

    def leader(self):
        (first, *_) = json.loads(self["n1"].shell("clientctl endpoint status -w json"))
        members = json.loads(self["n1"].shell("clientctl member list -w json"))["members"]
        return next(it["name"] for it in members if it["ID"] == first["Status"]["leader"])

    def reboot(self, names):
        each(lambda name: self[name].halt(), names)
        each(lambda name: self[name].boot(), names)

    def logins(self, name):
        """Return how often a machine has let the laptop in."""
        self[name].run("journalctl", "--sync")
        return self[name].shell("journalctl --unit ssh").count(f"Accepted publickey for {USER} from {LAPTOP}")

    def in_terminal(self, line, answers):
        """Type a line on the laptop, and answer each question that is a key of `answers`, by a text or by a
        function that returns one. Returns the exit status and all that was shown."""
        ours, theirs = pty.openpty()
        argv = self.laptop.argv("setsid", "--ctty", "--wait", "setpriv", f"--reuid={USER}", f"--regid={USER}")
        argv += [
            "--init-groups",
            "env",
            f"HOME={HOME}",
            "bash",
            "--login",
            "-c",
            f"unset {CONFIRMS}; cd /checkout; {line}",
        ]
        shown, answered = "", 0
        with subprocess.Popen(argv, stdin=theirs, stdout=theirs, stderr=theirs) as process:
            os.close(theirs)
            while data := _read_terminal(ours):
                shown += data.decode(errors="replace")
                if question := re.search("|".join(map(re.escape, answers)), shown[answered:]):
                    answered = len(shown)
                    answer = answers[question[0]]
                    os.write(ours, (answer() if callable(answer) else answer).encode())
        os.close(ours)
        return process.returncode, shown


def _read_terminal(terminal):
    assert select.select([terminal], [], [], DELIVERY_BOUND_S)[0]
    try:
        return os.read(terminal, 4096)
    except OSError:  # all programs have closed it
        return b""
