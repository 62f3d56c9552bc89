"""Each step of an upgrade, a rollback and a change of settings fails in turn, with one proxy and behind
NGINX, while a client writes that repeats no call.

After each failure, clients are served, `doctor` tells the truth, and the command in the message repairs it.
Each test begins and ends with a healthy cluster on the older release.
"""

import re
from contextlib import contextmanager
from typing import NamedTuple

import pytest

from tests.e2e.machines import ON_MACHINES
from tests.e2e.machines.fleet import each
from tests.e2e.machines.load import Load
from tests.e2e.machines.manual import NODES
from tests.e2e.machines.site import FIVE, SERVERS, Site
from tests.e2e.machines.stock_writer import CONNECTIONS

pytestmark = ON_MACHINES

DELIVER = "clientctl deliver"
ROLLBACK = f"{DELIVER} --rollback"
UPGRADE = f"{DELIVER} --upgrade --software /releases/next/raftd-*.tar.gz"
EXITS = "import os; os._exit(7)"
PRETENDS = """
import os, socket, time
def notify(text):
    socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM).sendto(text, os.environ["NOTIFY_SOCKET"])
notify(b"READY=1")
"""
DIES_LATER = f"{PRETENDS}time.sleep(3); os.kill(os.getpid(), 9)"
NEVER_SERVES = f"{PRETENDS}while True: notify(b'WATCHDOG=1'); time.sleep(1)"
STATUS_7, KILLED = (f"{end}, without logging anything" for end in ("exit status 7", "signal SIGKILL"))


class Fault(NamedTuple):
    """`code` runs first in the `file` of a release, on these `machines`."""

    machines: tuple[str, ...]
    file: str
    code: str
    cause: str
    passing: int
    """How many servers end up on the release."""


def exits_with(word):
    return f"import os, sys; {word!r} in ' '.join(sys.argv) and os._exit(7)"


FAULTS = {
    "installation": Fault(("n2",), "share/raftd/install.sh", "echo 'ERROR: no space'; exit 1", "no space", 0),
    "nodes": Fault(NODES, "bin/raftd", EXITS, STATUS_7, 0),
    "nodes-later": Fault(NODES, "bin/raftd", DIES_LATER, KILLED, 0),
    "last-node": Fault(("leader",), "bin/raftd", EXITS, STATUS_7, 2),
    "proxy": Fault(("p1",), "bin/proxyd", EXITS, STATUS_7, 3),
    "proxy-later": Fault(("p1",), "bin/proxyd", DIES_LATER, KILLED, 3),
    "second-proxyd": Fault(("p1",), "bin/proxyd", exits_with("5402"), STATUS_7, 3),
    "uploader": Fault(("p1",), "bin/clientctl", exits_with("backup run"), STATUS_7, 3),
}
WITH_ONE_PROXY = [(0, name) for name in FAULTS if name != "second-proxyd"]
BEHIND_NGINX = [(2, name) for name in ("nodes", "proxy", "second-proxyd")]


class Changing(Site):
    def __init__(self, fleet, images, directory):
        present, following = images.present(), images.next()
        super().__init__(fleet, images, present, following, installer=present.installer)
        self.old, self.new = (
            release.archive.name.removeprefix("raftd-").rpartition("-")[0] for release in (present, following)
        )
        self.install()
        self.pause_daily_renewal()
        self.proxyd_count = None
        self.load = Load(self["app"], directory, "app/load/", "stock_writer.py")

    def use_nginx(self, count):
        if count != self.proxyd_count:
            self.laptop.shell(f"clientctl setup --nginx {count} && {DELIVER}")
            self.proxyd_count = count
            self.excuse_the_proxys_restart()

    def excuse_the_proxys_restart(self):
        """Returns once all the client's connections are back."""
        self.load.wait_for_writes_in_a_row(CONNECTIONS)
        self.load.excuse()

    @contextmanager
    def broken(self, release, fault):
        path = f"/opt/raftd/releases/{release}/{fault.file}"
        machines = [self[self.leader() if name == "leader" else name] for name in fault.machines]
        first, _, rest = (text := machines[0].path(path).read_text()).partition("\n")
        for machine in machines:
            machine.write(path, f"{first}\n{fault.code}\n{rest}", 0o755)
        yield
        for machine in machines:
            machine.write(path, text, 0o755)

    def fail(self, line):
        done = self.laptop.attempt(line)
        assert done.returncode == 3, done
        return done.stdout

    def installed(self):
        return {name: self[name].path("/opt/raftd/venv").readlink().name for name in FIVE}

    def invocations(self):
        units = "'raftd@*' 'proxyd*' raftd-backup"
        line = f"systemctl show --value --property=InvocationID {units} | sort"
        return dict(zip(SERVERS, each(lambda name: self[name].shell(line), SERVERS), strict=True))

    def check_that_all_run(self, release):
        assert set(self.installed().values()) == {release}
        self.check_that_all_is_well()
        assert f"Running: {release} on {', '.join(SERVERS)}." in self.laptop.shell("clientctl doctor")

    def check_clients(self, *, has_restarted_proxy):
        if has_restarted_proxy and not self.proxyd_count:
            self.excuse_the_proxys_restart()
        self.load.check()


@pytest.fixture(scope="module")
def site(fleet, images, tmp_path_factory):
    made = Changing(fleet, images, tmp_path_factory.mktemp("site"))
    made.load.start()
    yield made
    made["app"].cut_power()
    made.load.stop()


def fail_and_repair(site, fault, line, before, after):
    """Run `line`, which goes from the release `before` to `after`, with the fault and then without."""
    invocations = site.invocations()
    with site.broken(after, fault):
        said = site.fail(line)
    assert re.search(rf"FAILED: .*{fault.cause}", said), said
    installed, restarted = site.installed(), dict(site.invocations().items() - invocations.items())
    assert (list(installed.values()).count(after), installed["app"]) == (fault.passing, before), said
    assert len(restarted) == fault.passing + fault.file.startswith("bin/"), said
    site.check_clients(has_restarted_proxy="p1" in restarted)
    if fault.passing:
        report = site.laptop.attempt("clientctl doctor")
        assert (report.returncode, "has failed" in report.stdout) == (1, False), report
        assert "3 of 3 voters are healthy" in report.stdout
    else:
        site.check_that_all_run(before)
    assert said.endswith("fix the cause and run the same command again\n")
    site.laptop.shell(line)
    site.check_that_all_run(after)
    site.check_clients(has_restarted_proxy=True)


def test_before_any_upgrade_there_is_nothing_to_roll_back_to(site):
    said = site.fail(ROLLBACK)
    assert ("there is nothing to roll back to" in said, "not installed" in said) == (True, False)


@pytest.mark.parametrize(("count", "name"), [*WITH_ONE_PROXY, *BEHIND_NGINX])
def test_a_step_of_an_upgrade_and_of_a_rollback_fails(site, count, name):
    site.use_nginx(count)
    fail_and_repair(site, FAULTS[name], UPGRADE, site.old, site.new)
    fail_and_repair(site, FAULTS[name], ROLLBACK, site.new, site.old)


@pytest.mark.parametrize("count", [2, 0])
@pytest.mark.parametrize(
    ("files", "line"),
    [
        ("certs/n?/n?.toml", "colour = 1"),
        ("certs/p1/proxyd.toml", "colour = 1"),
        ("certs/p1/backup.env", "BACKUP_FLAGS=--colour"),
    ],
    ids=["nodes", "proxy", "uploader"],
)
def test_a_step_of_a_change_of_settings_fails(site, files, line, count):
    site.use_nginx(count)
    said = site.fail(f"echo '{line}' | tee -a {files} && clientctl setup && {DELIVER}")
    assert re.search(r"FAILED: .*colour", said), said
    site.check_clients(has_restarted_proxy="proxyd" in files)
    site.check_that_all_run(site.old)
    in_effect = "n?.toml proxyd-*.toml backup.env" if count else "*.toml backup.env"
    for name in SERVERS:
        assert site[name].attempt(f"cd /etc/raftd; grep -s colour {in_effect}").stdout == "", said
    assert "colour" in site.fail(DELIVER), "the change is not forgotten"
    site.laptop.shell(f"sed -i /colour/d {files} && clientctl setup && {DELIVER}")
    site.check_that_all_run(site.old)
    site.check_clients(has_restarted_proxy="proxyd" in files)


def test_a_reboot_does_not_start_the_failed_release(site):
    with site.broken(site.new, FAULTS["nodes"]):
        site.fail(UPGRADE)
        invocations = site.invocations()
        site.laptop.shell(ROLLBACK)
        assert site.invocations() == invocations
        for name in NODES:
            site[name].reboot()
            site.check_that_all_run(site.old)
    site.check_clients(has_restarted_proxy=True)


def test_a_slow_node_keeps_running_until_the_rollback(site):
    invocations = site.invocations()
    with site.broken(site.new, Fault(NODES, "bin/raftd", NEVER_SERVES, "", 1)):
        said = site.fail(f"{UPGRADE} --wait 45s")
        (slow,) = (name for name, release in site.installed().items() if release == site.new)
        assert f"remains on {slow}; run `{ROLLBACK}`" in said
        assert site[slow].shown(f"raftd@{slow}", "ActiveState") == "active"
        assert f"{slow}: is running, but does not answer" in site.laptop.attempt("clientctl doctor").stdout
        site.laptop.shell(f"{ROLLBACK} --wait 45s")
    assert dict(site.invocations().items() - invocations.items()).keys() == {slow}
    site.check_that_all_run(site.old)
    site.load.check()


def test_a_node_stays_on_a_release_if_only_that_can_read_its_data(site):
    module = "lib/python3.15/site-packages/raftd/kv/schema/log_entry.py"
    paths = [site[name].path(f"/opt/raftd/releases/{site.old}/{module}") for name in NODES]
    text = paths[0].read_text()
    with site.broken(site.new, FAULTS["nodes"]):
        for path in paths:
            path.write_text(re.sub(r"(?m)^(\w+_FORMAT: Final = \d\d)$", r"\1 + 0", text))
        said = site.fail(UPGRADE)
        for path in paths:
            path.write_text(text)
        (failed,) = re.findall(r"(?m)^(n\d): .*failed to start", said)
        assert f"{failed}: FAILED: could not go back: the data has format level 1" in said
        assert [name for name, release in site.installed().items() if release == site.new] == [failed]
        assert f"raftd@{failed} has failed: {STATUS_7}" in site.laptop.attempt("clientctl doctor").stdout
        site.laptop.shell(ROLLBACK)
    site.check_that_all_run(site.old)
    site.load.check()


def test_a_rollback_after_an_upgrade_that_installed_nothing_does_nothing(site):
    site.laptop.shell(UPGRADE)
    invocations = site.invocations()
    for software in ("/nowhere", "/etc/passwd"):
        said = site.fail(f"{DELIVER} --upgrade --software {software} || {ROLLBACK} --yes")
        assert (set(site.installed().values()), site.invocations()) == ({site.new}, invocations)
        site.laptop.shell(f"rm {re.search(r'changed no server; .* delete (\S+),', said)[1]}")
    site.laptop.shell(ROLLBACK)
    site.check_that_all_run(site.old)
