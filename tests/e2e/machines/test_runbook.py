"""Each procedure of the runbook, as printed, on the five machines of the install guide while a client writes.

The incidents alternate: the commands for one are typed quickly, and those for the next are typed with a pause
after every line and then repeated. Either way, the result must be one healthy cluster that has the
acknowledged writes, and that survives a reboot.
"""

import re
import time

import pytest

from docs.generators.console import DOCS
from tests.e2e.machines import ON_MACHINES
from tests.e2e.machines.incidents import BACKUP, BY_HAND, INCIDENTS, PAGES, RUNBOOK
from tests.e2e.machines.load import Load
from tests.e2e.machines.manual import after_sudo, follow
from tests.e2e.machines.site import SERVERS, Site
from tests.support.programs import RELEASES
from tests.support.waiting import block_until

pytestmark = ON_MACHINES

FIRST_TURN = len(RELEASES)
"""With each release, the incidents swap their paces."""
PAUSE_S = 6
"""Long enough for an election, for a waiting node to join and vote, and for systemd to restart a service."""
SEPARATE = "Restore into a separate node"
NOTHING_LEFT = ("clientctl undelete", "clientctl queue remove", "clientctl queue retry")
"""When these are repeated, they fail because there is nothing left to do."""


class Guided(Site):
    def __init__(self, fleet, images, directory):
        release = images.present()
        super().__init__(fleet, images, release, installer=release.installer)
        self.is_lost = lambda revision: False
        self.install()
        self.load = Load(self["app"], directory, "app/load/")

    def reboot(self, names):
        if "p1" in names:
            # An uploader that is cut off leaves its lineage live for a while, so the next restore would ask.
            self["p1"].shell("systemctl stop raftd-backup")
        super().reboot(names)

    def check(self):
        """Check that all is well, that the users are in force, and that no write is missing."""
        self.check_that_all_is_well()
        self.load.wait_for_a_write()
        self.load.excuse(lost=self.is_lost)
        self.load.check()
        assert self["app"].shell("clientctl get app/greeting --print-value-only") == "hello\n"
        assert "permission denied" in self["app"].attempt("clientctl put forbidden 1").stderr


@pytest.fixture(scope="module")
def site(fleet, images, tmp_path_factory):
    made = Guided(fleet, images, tmp_path_factory.mktemp("site"))
    made.load.start()
    yield made
    made["app"].cut_power()
    made.load.stop()


def quickly(site, block):
    follow(site.fleet, block, by_sudo=True)


def slowly_and_twice(site, block):
    for step in block:
        follow(site.fleet, [step], by_sudo=True)
        time.sleep(PAUSE_S)  # the pause is the subject of this test, and no verdict depends on its length
    for step in block:
        if step.command.startswith(NOTHING_LEFT):
            assert site[step.machine].attempt(step.command).returncode == 1
        else:
            follow(site.fleet, [step], by_sudo=True)


def check_advice(site, diagnosis):
    """Wait for `doctor` to print these texts, and check that the runbook has the commands that it advises."""
    printed = []

    def has_diagnosis():
        printed.append(site.laptop.attempt("clientctl doctor"))
        return all(text in printed[-1].stdout + printed[-1].stderr for text in diagnosis)

    block_until(has_diagnosis, lambda: printed[-1])
    assert printed[-1].returncode
    assert "All is well" not in printed[-1].stdout
    runbook = "".join((DOCS / page).read_text() for page in PAGES).replace(" --no-pager", "")
    # `doctor` also quotes the last line of a node that has exited, whose commands have placeholders.
    advice = re.sub(r" has failed: .*\. Remedy: ", ". Remedy: ", printed[-1].stdout)
    for command in re.findall(r"`(?:sudo )?(.+?)`", advice):  # the runbook uses root shells
        assert re.sub(r"'?raftd@(n\d|\*)'?", "raftd@$NODE", command) in runbook.replace(
            "raftd@n1", "raftd@$NODE"
        )


def test_each_section_has_its_incident():
    """The restore by hand is followed as the cause of "restore-waits"."""
    remedies = {heading for incident in INCIDENTS.values() for heading in incident.headings}
    assert remedies | {BY_HAND, SEPARATE} == RUNBOOK.keys()


@pytest.mark.parametrize("by_sudo", [False, True])
def test_an_operator_without_a_password_looks_into_the_backup(site, by_sudo):
    site.load.wait_for_the_backup(site["p1"], BACKUP)
    (steps,) = RUNBOOK[SEPARATE]
    lines = "\n".join(("set -e", *(step.command for step in steps)))
    said = site["p1"].shell(after_sudo(site["p1"], lines) if by_sudo else lines, as_user=by_sudo)
    assert said.endswith("hello\n")
    site.check()


def test_a_healthy_node_is_not_forced_even_if_it_cannot_be_asked(site):
    ((force, _),) = RUNBOOK["Restore without a dead machine"]
    n1, settings = site["n1"], "/etc/raftd/clientctl.toml"
    before = n1.shown("raftd@n1", "InvocationID")
    n1.shell(f"mv {settings} /root")
    follow(site.fleet, [force], by_sudo=True)
    n1.shell(f"mv /root/clientctl.toml {settings}")
    assert n1.shown("raftd@n1", "InvocationID") == before


@pytest.mark.parametrize(
    ("name", "pace"),
    [(name, (quickly, slowly_and_twice)[turn % 2]) for turn, name in enumerate(INCIDENTS, FIRST_TURN)],
)
def test_the_runbook_ends_the_incident(site, pace, name):
    incident = INCIDENTS[name]
    site.is_lost = lambda revision: False
    incident.cause(site)
    if incident.diagnosis:
        check_advice(site, incident.diagnosis)
    for heading in incident.headings:
        for block in RUNBOOK[heading][incident.chosen]:
            pace(site, block)
    incident.follow_up(site)
    site.check()
    incident.tidy_up(site)
    site.reboot(SERVERS)
    site.check()
