"""Which release a delivery installs, where it comes from, and what the plan and `doctor` say about it."""

from dataclasses import replace
from pathlib import Path

import pytest

from clientctl.tools.doctor.releases import problems_of_releases, summary_of_releases
from clientctl.tools.machines.observe import attempts, offers
from clientctl.tools.machines.observe.offers import Choice
from clientctl.tools.machines.observe.software import Kind, Software
from clientctl.tools.machines.plan.planning import Phase
from clientctl.tools.machines.raftd_python.receiver import MEMBER
from clientctl.tools.machines.ssh.remote import Reply
from clientctl.tools.machines.system_python import releases
from clientctl.tools.members.cluster_status import ClusterStatus
from tests.support.programs import TESTS
from tests.unit.clientctl.machines.observations import (
    DESCRIPTION,
    MACHINES,
    NEW,
    NEWER,
    NODES,
    OLD,
    cluster_status,
    observed,
    plan,
    stored,
    wipe,
)

SERVERS = [*NODES, "p1"]
ROLLBACK, UPGRADE = Choice(rolls_back=True), Choice(upgrades=True)
RECORD = {"before": OLD["name"], "after": NEW["name"], "number": 1, "others": []}
THIRD = OLD | {"name": "1.2.1-third"}
NO_FLAGS = Choice()


@pytest.fixture
def deliver(monkeypatch, tmp_path):
    """Returns the plan of a delivery from a checkout of `release`."""

    def deliver(seen, choice=NO_FLAGS, release=NEW, **options):
        monkeypatch.setattr(
            offers, "read_software", lambda *_, **__: Software(Path("checkout"), Kind.CHECKOUT, b"", release)
        )
        offer = offers.offer_for(choice, seen.servers, tmp_path, has_new_machines=True)
        return plan(replace(seen, software=offer), software=choice, **options)

    return deliver


def switch(seen, release, names=MACHINES, *, restarts=MACHINES, record=RECORD):
    for name in names:
        facts = seen.inspection.facts[name]
        facts |= {
            "release": release["name"],
            "last_upgrade": record,
            "releases": stored(release) | facts["releases"],
        }
        for unit in facts["units"].values() if name in restarts else ():
            unit["release"] = release["name"]
    return seen


def lines(made, phase=Phase.INSTALL_SOFTWARE):
    return {step.name: f"{'! ' * step.is_final}{step.text}" for step in made.steps if step.phase is phase}


def diagnosis(seen):
    found = problems_of_releases(DESCRIPTION, seen.inspection.facts, ClusterStatus())
    return {problem.subject: problem.problem for problem in found}


def test_an_upgrade_names_both_releases(deliver):
    assert (
        lines(deliver(observed(), UPGRADE))["n1"]
        == "install release 1.2.0-new from checkout, replacing 1.1.0-old"
    )


def test_a_new_machine_gets_the_release_that_most_servers_run_from_a_node(deliver):
    seen = switch(observed(), NEW, restarts=["app"])
    wipe(seen, "n1")
    assert lines(deliver(seen)) == {"n1": "copy release 1.1.0-old from n2"}


@pytest.mark.parametrize("untrusted", ["a client", "another cluster's"])
def test_no_release_is_copied_from_a_machine_that_the_cluster_does_not_trust(deliver, untrusted):
    seen = observed()
    for name in SERVERS if untrusted == "a client" else NODES:
        wipe(seen, name)
    if untrusted != "a client":
        seen.claims["p1"]["identity"] = "p1 of other"
    made = deliver(seen)
    assert lines(made)["n1"] == "install release 1.2.0-new from checkout"
    assert "will get 1.2.0-new, which is not the release on app" in made.warnings[0]


@pytest.mark.parametrize("kept", [Kind.CHECKOUT, ""])
def test_another_processor_needs_the_source_that_the_servers_keep(deliver, kept):
    seen = observed()
    seen.inspection.facts["n2"]["releases"] = stored(OLD, kept=kept)
    wipe(seen, "n3")
    seen.inspection.facts["n3"]["processor"] = "x86_64"
    made = deliver(seen)
    if kept:
        assert lines(made) == {"n3": "build release 1.1.0-old for x86_64 from the source on n2"}
    else:
        assert "no server has release 1.1.0-old for that" in dict(made.problems)["n3"]


def test_an_archive_for_another_processor_is_refused():
    offer = offers.Offer(NEW, Software(Path("file"), Kind.ARCHIVE, b"", NEW, "x86_64"))
    made = plan(observed(software=offer), software=UPGRADE)
    assert (made.steps, "its processor is aarch64, and file is for x86_64" in dict(made.problems)["n1"]) == (
        (),
        True,
    )


@pytest.mark.parametrize("restarted", [[], ["n2"], SERVERS])
def test_a_rollback_switches_each_machine_and_restarts_what_ran_the_new_release(deliver, restarted):
    made = deliver(switch(observed(), NEW, restarts=restarted), ROLLBACK)
    text = "! switch to its copy of release 1.1.0-old, replacing 1.2.0-new"
    text += " (this downgrades raftd from 1.2.0 to 1.1.0)"
    assert lines(made) == dict.fromkeys(MACHINES, text)
    assert sorted(step.name for step in made.steps if step.units) == restarted
    assert not made.problems


def test_a_rollback_leaves_other_changes_pending(deliver):
    """n3 has data but is no member, n2 has a new setting, and the uploader has yet to be set up."""
    seen = switch(observed(cluster=cluster_status(["n1", "n2"])), NEW, restarts=[])
    seen.previews["n2"] = Reply(node=MEMBER, files=["n2.toml"], stale=["raftd@n2"])
    seen.previews["n3"] = Reply(node=MEMBER, stopped=["raftd@n3"])
    seen.previews["p1"] = seen.previews["p1"]._replace(stopped=["raftd-backup"])
    seen.inspection.facts["p1"]["units"]["raftd-backup"]["is_enabled"] = False
    made = deliver(seen, ROLLBACK)
    phases = {step.phase for step in made.steps}
    assert phases == {Phase.INSTALL_SOFTWARE, Phase.CHECK_SERVERS, Phase.CHECK_CLIENTS}
    assert made.warnings[-1].endswith("run `clientctl deliver` for the other changes to n2, n3, p1")


def test_a_repeated_rollback_resumes_and_never_goes_forward(deliver):
    seen = switch(switch(observed(), NEW), OLD, restarts=["n1", "n2", "p1"], record=RECORD | {"number": 2})
    made = deliver(seen, ROLLBACK)
    assert (lines(made), made.names_in(Phase.RESTART_NODES)) == ({}, ["n3"])
    made = deliver(switch(seen, OLD, record=RECORD | {"number": 2}), ROLLBACK)
    assert (lines(made), made.names_in(Phase.RESTART_NODES), made.refusal) == ({}, [], "")


@pytest.mark.parametrize("record", [None, RECORD | {"after": OLD["name"], "before": "1.0.0-older"}])
@pytest.mark.parametrize("upgraded", [["n2"], MACHINES])
def test_an_upgrade_by_other_means_is_not_rolled_back(deliver, upgraded, record):
    seen = switch(observed(), NEW, upgraded, restarts=[], record=record)
    made = deliver(seen, ROLLBACK)
    assert ("nothing to roll back to" in made.refusal, made.problems) == (True, [])
    remedies = [str(it) for it in problems_of_releases(DESCRIPTION, seen.inspection.facts, ClusterStatus())]
    assert {("rolling-restart.sh" in text, "--rollback" in text) for text in remedies} == {(True, False)}


@pytest.mark.parametrize(("number", "rolls_back"), [(None, False), (1, False), (0, True)])
def test_a_rollback_does_not_skip_an_upgrade_that_changed_no_server(deliver, tmp_path, number, rolls_back):
    attempts.record(tmp_path, number)
    made = deliver(switch(observed(), NEW), ROLLBACK)
    assert (bool(made.steps), "changed no server" in made.refusal) == (rolls_back, not rolls_back)


def test_an_upgrade_to_the_running_release_gets_no_record_of_its_own(monkeypatch, tmp_path):
    """A new machine would take it, and a rollback would then undo the real upgrade."""
    monkeypatch.setattr(offers, "read_software", lambda *_, **__: NEWER.software)
    servers = switch(observed(), NEW).servers
    assert offers.offer_for(UPGRADE, servers, tmp_path, has_new_machines=True).upgrade == RECORD


def test_two_unfinished_upgrades_are_rolled_back_to_what_all_servers_ran(deliver):
    seen = switch(observed(), NEW, NODES)
    switch(seen, THIRD, ["n1"], record=seen.servers.upgrade_to(THIRD["name"]))
    made = deliver(seen, ROLLBACK)
    assert list(lines(made)) == NODES
    assert all("copy of release 1.1.0-old" in line for line in lines(made).values())


@pytest.mark.parametrize(("file", "others"), [("43c3d62c-last-upgrade", []), ("last-upgrade", ["0.6.0-b"])])
def test_the_stored_records_of_upgrades(tmp_path, file, others):
    (TESTS / f"releases/{file}.json").copy(tmp_path / "last-upgrade.json")
    (TESTS / "releases/attempted-upgrade.json").copy(tmp_path / attempts.FILE)
    assert releases.upgrade_recorded_in(tmp_path)["others"] == others
    assert [attempts.changed_no_server(tmp_path, number) for number in (1, 2)] == [True, False]


@pytest.mark.parametrize(("choice", "restarts"), [(NO_FLAGS, True), (UPGRADE, False)])
def test_no_proxy_is_upgraded_while_the_cluster_is_left_alone(deliver, choice, restarts):
    record = {"id": 1, "stage": 2, "command": ""}
    seen = observed(volumes={"n1": {"records": [record]}})
    seen.previews["p1"] = Reply(node=MEMBER, stale=["proxyd"])
    assert bool(deliver(seen, choice).names_in(Phase.RESTART_OTHERS)) == restarts


def test_a_resumed_upgrade_remembers_where_it_began():
    servers = switch(observed(), NEW).servers
    assert servers.upgrade_to(NEW["name"]) == RECORD | {"number": 2}


def test_a_rollback_needs_a_previous_release_that_reads_the_data(deliver):
    seen = switch(observed(), NEW)
    for facts in seen.inspection.facts.values():
        facts["releases"] = stored(NEW)
    assert "no server has the previous release, 1.1.0-old" in deliver(seen, ROLLBACK).refusal
    seen = switch(observed(format_level=11), NEW | {"format_level": 11})
    for made in (deliver(seen, ROLLBACK), deliver(seen, UPGRADE, OLD)):
        assert "has format level 11, and release 1.1.0-old can only read up to 10" in made.refusal
    assert not deliver(replace(seen, format_level=10), ROLLBACK).refusal


@pytest.mark.parametrize("kept", [Kind.PACKAGE, ""])
def test_a_package_is_rolled_back_by_the_copy_that_the_machine_keeps(deliver, kept):
    seen = switch(observed(), NEW)
    for facts in seen.inspection.facts.values():
        facts |= {"is_packaged": True, "releases": stored(NEW, OLD, kept=kept)}
    made = deliver(seen, ROLLBACK)
    assert (bool(made.steps), "--software FILE.deb" in str(made.problems)) == (bool(kept), not kept)


@pytest.mark.parametrize(
    ("changes", "downgrade"),
    [
        ({"name": "1.0.9-a"}, "raftd from 1.1.0 to 1.0.9"),
        ({"name": "1.10.0-a"}, ""),
        ({}, ""),
        ({"python": "3.15.0"}, "Python from 3.15.1 to 3.15.0"),
        ({"name": "1.2.0-a", "openssl": "3.5.8"}, "OpenSSL from 3.5.9 to 3.5.8"),
        ({"openssl": "3.5.10"}, ""),
        ({"openssl": "3.6.5"}, "OpenSSL from 3.5.9 to 3.6.5"),
    ],
)
def test_only_a_downgrade_is_marked(deliver, changes, downgrade):
    line = lines(deliver(observed(), UPGRADE, OLD | {"name": "1.1.0-a"} | changes))["n1"]
    assert (line.startswith("! "), line.partition("(this downgrades ")[2][:-1]) == (
        bool(downgrade),
        downgrade,
    )


def test_of_two_builds_with_equal_versions_the_previous_one_is_marked(deliver):
    rebuilt = OLD | {"name": "1.1.0-rebuilt"}
    seen = switch(observed(), rebuilt, record=RECORD | {"after": rebuilt["name"]})
    for made in (deliver(seen, ROLLBACK), deliver(seen, UPGRADE, OLD)):
        assert lines(made)["n1"].startswith("! switch")


def test_an_unfinished_upgrade_fails_doctor_and_a_plain_delivery(deliver):
    seen = switch(observed(), NEW, ["n2"], restarts=[])
    assert "it is running release 1.1.0-old, but 1.2.0-new is installed" in dict(deliver(seen).problems)["n2"]
    assert list(diagnosis(seen)) == ["n2"]
    assert summary_of_releases(seen.inspection.facts) == (
        " Installed: 1.1.0-old on app, n1, n3, p1; 1.2.0-new on n2. Running: 1.1.0-old on n1, n2, n3, p1."
    )
    assert not deliver(seen, UPGRADE).problems
    assert list(diagnosis(switch(seen, NEW, ["n2"]))) == ["cluster"]


@pytest.mark.parametrize(("state", "phase"), [("stale", Phase.RESTART_NODES), ("stopped", Phase.START)])
def test_a_start_that_changes_the_release_says_so(deliver, state, phase):
    seen = switch(observed(), OLD | {"name": "1.0.0-older"}, ["n2"], restarts=[], record=None)
    seen.previews["n2"] = Reply(node=MEMBER, **{state: ["raftd@n2"]})
    if state == "stopped":
        seen.inspection.facts["n2"] |= {"running": [], "units": {"raftd@n2": {"release": ""}}}
    line = lines(deliver(seen), phase)["n2"]
    assert (line[0], "raftd@n2 with release 1.0.0-older, replacing 1.1.0-old" in line) == ("!", True)


@pytest.mark.parametrize("choice", [UPGRADE, ROLLBACK])
def test_a_client_machine_that_is_off_is_only_reported(deliver, choice):
    seen = switch(observed(), NEW) if choice.rolls_back else observed()
    seen.inspection.unreachable["app"] = "timed out"
    del seen.inspection.facts["app"]
    made = deliver(seen, choice)
    assert (list(lines(made)), made.problems) == (SERVERS, [("app", "timed out")])


def test_only_a_client_machine_that_has_missed_an_upgrade_catches_up(deliver):
    seen = switch(observed(), NEW, SERVERS)
    assert lines(deliver(seen)) == {"app": "copy release 1.2.0-new from n1, replacing 1.1.0-old"}
    assert "missed an upgrade" in diagnosis(seen)["app"]
    seen.inspection.facts["app"]["last_upgrade"] = RECORD
    assert (lines(deliver(seen)), diagnosis(seen)) == ({}, {})


@pytest.mark.parametrize("choice", [Choice(), UPGRADE])
def test_a_release_before_the_last_is_refused_in_one_line(deliver, choice):
    seen = observed()
    seen.inspection.facts["n2"]["version"] = "0.4.0"
    made = deliver(seen, choice)
    ((name, problem),) = made.problems
    assert (name, made.steps, problem.endswith("with the `deliver` of 0.5.0")) == ("n2", (), True)
    assert "0.5.0" in deliver(observed(), UPGRADE, OLD | {"name": "0.4.0-a"}).refusal
