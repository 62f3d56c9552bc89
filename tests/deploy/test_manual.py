"""The commands of the install guide and the runbook, as printed, on six machines with a real systemd. The
tests share the cluster and depend on their order."""

import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.deploy.machine import BOUND_S, needs_machines, until
from tests.manual.console import Step, sections

# One group for all tests with machines, whose services of the same name would share a cgroup.
pytestmark = [needs_machines, pytest.mark.xdist_group("services")]

NODES = ("n1", "n2", "n3")
RUNBOOK = sections("runbook.md")
OFFLINE_INSTALLER = b"""#!/bin/sh
exec /release/deploy/install.sh --python /usr/bin/python3 --wheels /wheels --wheel /release/raftd-*.whl "$@"
"""
REPORTS = ("systemctl status", "clientctl doctor")
"""These exit with an error while they report a problem."""
WAITS = (
    "clientctl doctor",
    "clientctl endpoint health",
    "clientctl member add",
    "clientctl backup verify",
    "clientctl undelete app/ --prefix --yes --from",
)
"""A reader repeats these until a server that has just started is ready, or the backup has caught up."""


class Operator:
    """Types commands into root's login shell, at the top of a checkout."""

    def __init__(self, machines):
        self.machines = machines

    def attempt(self, name, command):
        argv = self.machines[name].argv("bash", "--login", "-c", f"cd /checkout; NODE={name}; {command}")
        return subprocess.run(argv, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=BOUND_S)

    def run(self, name, command):
        done = self.attempt(name, command)
        assert done.returncode == 0, (name, command, done.stdout, done.stderr)
        return done.stdout

    def wait_for(self, name, command, text):
        until(lambda: text in (done := self.attempt(name, command)).stdout + done.stderr)

    def follow(self, steps):
        for step in steps:
            for name in NODES if step.machine == "nodes" else [step.machine]:
                if step.command.startswith(WAITS):
                    self._repeat(name, step)
                else:
                    done = self.attempt(name, step.command)
                    assert _went_as_printed(step, done), (name, step, done.stdout, done.stderr)

    def _repeat(self, name, step):
        attempts = []

        def succeeds():
            attempts.append(self.attempt(name, step.command))
            return _went_as_printed(step, attempts[-1])

        try:
            until(succeeds)
        except AssertionError:
            pytest.fail(f"{name}: {step}: {attempts[-1].stdout}{attempts[-1].stderr}")

    def check_that_all_is_well(self):
        self.follow([Step("p1", "clientctl doctor", "…3 of 3 voters are healthy…")])
        assert self.run("app", "clientctl get app/greeting --print-value-only") == "hello\n"
        assert self.run("app", "clientctl put app/other 1") == "OK\n"
        assert "permission denied" in self.attempt("app", "clientctl put forbidden 1").stderr


def _went_as_printed(step, done):
    reported = step.command.startswith(REPORTS) and done.stdout and not step.output
    return bool(done.returncode == 0 or reported) and step.accepts(done.stdout)


@pytest.fixture(scope="module")
def operator(machines, image):
    made = {name: machines.machine(f"guide-{name}", image) for name in ("admin", *NODES, "p1", "app")}
    with ExitStack() as running:
        for machine in made.values():
            machine.write("/checkout/deploy/install.sh", OFFLINE_INSTALLER, "755")
            for program in ("sshd", "ssh", "scp"):
                source = Path(__file__).with_name("remote_shell.py").read_bytes()
                machine.write(f"/usr/local/bin/{program}", source, "755")
            running.enter_context(machine.booted())
            machine.run("systemd-run", "/usr/local/bin/sshd")
        operator = Operator(made)
        operator.follow(sections("guides/install.md")["Five machines"])
        yield operator


def nothing(operator):
    pass


def stop_a_majority(operator):
    for name in ("n2", "n3"):
        operator.run(name, "systemctl stop raftd@$NODE")
    assert "no quorum" in operator.attempt("n1", "clientctl doctor").stdout


def lose_a_majority(operator):
    for name in ("n2", "n3"):
        operator.run(name, "systemctl stop raftd@$NODE && rm -r /var/lib/raftd/$NODE")
    for name in ("n2", "n3"):
        operator.run(name, "systemctl start raftd@$NODE")
    operator.wait_for("n2", "journalctl -u raftd@n2", "has the cluster's data, but no quorum")


def exceed_the_quota(operator):
    configure = (
        "echo 'quota-backend-bytes = 8000000' >>/etc/raftd/$NODE.toml && systemctl restart raftd@$NODE"
    )
    operator.run("n3", configure)
    fill = "head -c 1000000 /dev/zero | tr '\\0' x | clientctl put old/$RANDOM"
    operator.wait_for("n1", fill, "mvcc: database space exceeded")


def make_the_data_unusable(operator):
    operator.attempt(
        "n3", "systemctl stop raftd@n3; chown nobody /var/lib/raftd/n3/*; systemctl start raftd@n3"
    )
    operator.wait_for("n3", "journalctl -u raftd@n3", "Main process exited, code=exited, status=3")


def let_the_certificates_expire(operator):
    operator.run(
        "admin", "/opt/raftd/venv/share/raftd/renew-certificates.sh send /etc/raftd/certs --days 0.0001"
    )
    operator.wait_for("n2", "systemctl restart raftd@n2; journalctl -u raftd@n2", "it expired at")


def delete_keys(operator):
    operator.run("app", "clientctl del app/ --prefix")


def delete_keys_after_the_backup(operator):
    operator.run("p1", "systemctl stop raftd-backup && clientctl del app/ --prefix")


TROUBLES = {
    "": nothing,
    "`etcdserver: no leader`": stop_a_majority,
    "`has the cluster's data, but no quorum`": lose_a_majority,
    "`mvcc: database space exceeded`": exceed_the_quota,
    "`Main process exited`": make_the_data_unusable,
    "`certificate has expired`": let_the_certificates_expire,
    "`context deadline exceeded`": nothing,
    "`etcdserver: corrupt cluster`": nothing,
    "Keys were deleted by accident": delete_keys,
    "Restore a backup": delete_keys_after_the_backup,
    "The backup is old or unverified": nothing,
}


@pytest.mark.parametrize("heading", RUNBOOK)
def test_the_runbook_ends_the_trouble(operator, heading):
    steps = RUNBOOK[heading]
    # The steps against a deletion are alternatives.
    for remedy in [[step] for step in steps] if TROUBLES[heading] is delete_keys else [steps]:
        TROUBLES[heading](operator)
        operator.follow(remedy)
    operator.run("p1", "systemctl start raftd-backup")
    operator.check_that_all_is_well()
