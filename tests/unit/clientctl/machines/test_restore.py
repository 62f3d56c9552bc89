"""The rules of `clientctl restore`, and its steps on nodes that are directories. No cluster runs."""

import errno
import shutil
import sys
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from clientctl.cli import application
from clientctl.main import run
from clientctl.tools.backup.snapshot_file import VERSIONS, rows_of, write_snapshot
from clientctl.tools.machines.errors import InvalidSetup
from clientctl.tools.machines.plan.outcomes import CLUSTER
from clientctl.tools.machines.plan.planning import Phase
from clientctl.tools.machines.raftd_python import contents
from clientctl.tools.machines.raftd_python.settings_files import environment_of
from clientctl.tools.machines.restore import observation, planning
from clientctl.tools.machines.system_python import restorer
from clientctl.tools.machines.system_python.host import Refused
from clientctl.tools.members.cluster_status import ClusterStatus
from clientctl.tools.remedies import Place
from raftd.backup.__main__ import main as fill_directory
from raftd.lifecycle import offline_snapshot
from raftd.shared.pb.kv_pb2 import Event
from tests.support.archives import unpack
from tests.support.programs import TESTS
from tests.unit.clientctl.machines.observations import NODES, observed, plan
from tests.unit.clientctl.machines.restoring import SNAPSHOT, Nodes, install


@pytest.fixture
def nodes(tmp_path, monkeypatch):
    return install(Nodes(tmp_path / "root"), monkeypatch)


@pytest.mark.slow
@pytest.mark.parametrize(("command", "expected"), [("", "first"), ("--rev=3", "second"), ("--undo", "old")])
def test_after_any_interruption_a_restore_is_finished_superseded_or_undone(nodes, command, expected):
    for _ in nodes.each_interruption(""):
        assert not plan(nodes.seen()).names_in(Phase.CHANGE_MEMBERS)
        nodes.restore(command, "second")
        assert nodes.data() == {expected}
        assert not plan(nodes.seen()).problems
        if command != "--undo":
            nodes.restore("--undo")
            assert nodes.data() == {"old"}


@pytest.mark.slow
def test_an_interrupted_undoing_is_finished_and_not_repeated(nodes):
    for _ in nodes.each_interruption("--undo", lambda: nodes.restore("", "restored")):
        with pytest.raises(InvalidSetup, match="half undone"):
            nodes.restore("")
        nodes.restore("--undo")
        assert (nodes.data(), nodes.data("n1.before-2")) == ({"old"}, {"restored"})
        with pytest.raises(InvalidSetup, match="already been undone"):
            nodes.restore("--undo")


@pytest.mark.slow
@pytest.mark.parametrize("interrupted", ["", "--undo"])
def test_an_undoing_finds_each_file_of_the_earlier_data_during_a_move(nodes, interrupted):
    for _ in nodes.each_interruption(interrupted, lambda: interrupted and nodes.restore("", "written")):
        seen = nodes.seen()
        record, made = nodes.plan(seen, "--undo")
        copies = planning.resulting_data(seen, record)
        assert [it["cluster_id"] for it in copies if it["cluster_id"] is not contents.UNKNOWN] == [1, 1, 1]
        assert sum(it["has_tables"] for it in copies) == 3
        assert "no quorum" not in str(made.warnings)


def have_switched(seen, names):
    return all(
        any(record["stage"] >= restorer.SWITCHED for record in seen.volumes[name]["records"])
        for name in names
    )


@pytest.mark.slow
def test_finishing_a_restore_names_the_loss_until_all_nodes_have_switched(nodes):
    for _ in nodes.each_interruption(""):
        seen = nodes.seen()
        (loss,) = (step.text for step in nodes.plan(seen, "")[1].steps if step.is_final)
        assert ("will be lost" in loss) != have_switched(seen, NODES)


@pytest.mark.slow
def test_a_restore_starts_over_without_a_node_unless_its_cluster_may_serve(nodes):
    for _ in nodes.each_interruption(""):
        seen = nodes.seen(dead=["n3"])
        may_serve = have_switched(seen, ["n1", "n2"])
        with pytest.raises(InvalidSetup, match="already running") if may_serve else nullcontext():
            nodes.plan(seen, "")
        assert nodes.plan(replace(seen, cluster=ClusterStatus()), "")[0]["nodes"] == ["n1", "n2"]


def test_resuming_keeps_what_the_restored_nodes_have_written_since(nodes):
    nodes.restore("", "first", finishes=False)
    nodes.fill("/var/lib/raftd/n1", "written")
    assert nodes.restore("", "second").names_in(Phase.STOP_NODES) == [CLUSTER]
    assert nodes.data("n1") == {"written"}


@pytest.mark.parametrize("command", ["", "--undo"])
def test_a_command_that_starts_over_says_so(nodes, command):
    nodes.restore("", "written")
    nodes.restore(command, "first", finishes=False)
    seen = replace(nodes.seen(), cluster=ClusterStatus())
    assert not nodes.plan(seen, command)[1].warnings
    seen = replace(nodes.seen(dead=["n3"]), cluster=ClusterStatus())
    assert "this starts over" in str(nodes.plan(seen, command)[1].warnings)


def test_resuming_without_a_node_does_not_start_over_once_the_cluster_runs(nodes):
    nodes.restore("", "first", finishes=False)
    with pytest.raises(InvalidSetup, match="is already running, but without n3"):
        nodes.restore("", "second", dead=["n3"])


@pytest.mark.slow
@pytest.mark.parametrize("restores_again", [True, False])
def test_a_restore_that_has_left_a_node_behind_never_gives_it_mixed_data(nodes, restores_again):
    for _ in nodes.each_interruption(""):
        nodes.restore("--rev=3", "second", dead=["n3"])
        nodes.fill("/var/lib/raftd/n3", "second")  # by `deliver --replace`
        if restores_again:
            nodes.restore("--rev=4", "third")
        nodes.restore("--undo")
        if restores_again:
            assert nodes.data() == {"second"}
        elif nodes.seen().claims["n3"]["has_data"]:
            assert nodes.data() == {"old"}


def test_data_on_a_volume_of_its_own_is_copied(nodes, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EXDEV, "another file system")

    monkeypatch.setattr(Path, "rename", refuse)
    monkeypatch.setattr(restorer, "run", lambda *argv, run=restorer.run: argv[0] == "sync" or run(*argv))
    nodes.restore("", "first")
    assert (nodes.data(), nodes.data("n1.before-1")) == ({"first"}, {"old"})


def test_only_a_dead_minority_is_left_out(nodes):
    with pytest.raises(InvalidSetup, match="n1 is still running"):
        nodes.restore("", dead=["n1"])
    with pytest.raises(InvalidSetup, match="n2, n3 cannot be stopped"):
        nodes.restore("", dead=["n2", "n3"])
    made = nodes.restore("", "first", dead=["n3"])
    assert (made.names_in(Phase.START), made.names_in(Phase.CHANGE_MEMBERS)) == (["n1", "n2"], [])
    nodes.fill("/var/lib/raftd/n3", "joined later")
    nodes.restore("--undo")
    assert nodes.data() == {"old"}


def test_an_undoing_keeps_the_data_of_a_node_that_has_stayed_out(nodes):
    """With another disk lost, the earlier cluster has no quorum without it."""
    shutil.rmtree(nodes.root / "var/lib/raftd/n2")
    nodes.restore("", "first", dead=["n3"])
    nodes.members = ["n1", "n2"]
    assert "no quorum" not in str(nodes.restore("--undo").warnings)
    assert nodes.data("n1", "n3") == {"old"}


@pytest.mark.parametrize(("data", "members"), [("old", NODES), ("written", ["n1", "n2"])])
def test_the_cluster_id_of_its_data_decides_whether_a_node_has_stayed_out(nodes, data, members):
    """Whatever the list of members suggests."""
    nodes.restore("", "written", dead=["n3"])
    nodes.fill("/var/lib/raftd/n3", data)
    nodes.members = members
    seen = nodes.seen()
    assert ("n3" in planning.earlier_copies(seen, nodes.plan(seen, "--undo")[0])) == (data == "old")


@pytest.mark.parametrize("fits", [True, False])
def test_reading_the_backup_does_not_fill_the_disk(nodes, monkeypatch, fits):
    monkeypatch.setattr(restorer, "at_hangup", lambda _: None)
    monkeypatch.setattr(restorer, "progress", lambda _: None)
    monkeypatch.setattr(
        shutil,
        "disk_usage",
        lambda _: SimpleNamespace(total=1 << 30, free=(1 << 20) - restorer._size_of(nodes.root)),
    )
    program = f"import signal, sys; open(sys.argv[1], 'wb').write(b'x' * {1000 if fits else 900_000})"
    if fits:
        assert restorer.extract([sys.executable, "-c", program], {})["status"] == 0
    else:
        with pytest.raises(Refused, match="/var/cache can spare"):
            restorer.extract([sys.executable, "-c", f"{program}; signal.alarm(30); signal.pause()"], {})
    assert Path(f"{nodes.root}{restorer.EXTRACTED}").exists() is fits


def test_an_undoing_needs_earlier_data(nodes):
    with pytest.raises(InvalidSetup, match="no restore to undo"):
        nodes.restore("--undo")
    shutil.rmtree(nodes.root)
    nodes.restore("", "first")
    with pytest.raises(InvalidSetup, match="no node has data from before"):
        nodes.restore("--undo")


def test_the_plan_names_the_loss_and_needs_space(nodes):
    (loss,) = (step.text for step in nodes.restore("").steps if step.is_final)
    assert "revision 7; every later write will be lost" in loss
    volumes = nodes.seen().volumes
    volumes["n2"]["free_bytes"], volumes["n3"]["capacity_bytes"] = 2999 + volumes["n2"]["spare_bytes"], 1999
    with pytest.raises(InvalidSetup, match=r"^n2 needs .* n3 needs .* in /var/lib/raftd/n3"):
        planning.check_space(volumes, {"nodes": NODES}, SNAPSHOT._replace(restore_bytes=2000))


def test_another_server_reads_only_a_bucket():
    seen = observed(cluster=ClusterStatus())
    del seen.claims["p1"]
    with pytest.raises(InvalidSetup, match="p1 has the backup"):
        observation.readers_of_backup(seen)
    in_bucket = replace(seen, description=replace(seen.description, backup="s3://bucket"))
    assert [reader.name for reader in observation.readers_of_backup(in_bucket)] == NODES


def test_the_backup_is_read_with_the_uploaders_variables():
    text = '# A=1\nB = a+b/c\'d\r\nC="x  y"\nD=--keep 7d \\\n--new-timeline\n'
    assert environment_of(text) == {"B": "a+b/c'd", "C": "x  y", "D": "--keep 7d --new-timeline"}


def test_a_file_is_checked_before_any_machine_is_asked(tmp_path):
    write_snapshot(
        file := tmp_path / "a.db", {VERSIONS: rows_of([Event(kv={"key": b"a", "mod_revision": 9})])}
    )
    assert observation.of_file(file).title == "revision 9 of a.db"
    for damaged in (b"", file.read_bytes()[:-1], b"x" + file.read_bytes()[1:]):
        file.write_bytes(damaged)
        with pytest.raises(InvalidSetup, match="not a complete snapshot"):
            observation.of_file(file)


def test_a_killed_child_is_reported_with_its_signal():
    with pytest.raises(Refused, match="SIGKILL, probably because the machine ran out of memory"):
        observation.check_exit({"status": -9, "output": "", "errors": ""}, "restoring")


@pytest.mark.parametrize(
    "flags", ["--undo --rev=3", "--undo --timeline=1", "--to=never", "--endpoints=127.0.0.1:1"]
)
def test_flags_that_would_be_ignored_are_refused(flags, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert run(["restore", *flags.split()]) == 2


def test_a_backups_directory_is_refused_with_the_command_that_reads_it(tmp_path, capsys):
    assert run(["restore", str(tmp_path)]) == 2
    assert f"`clientctl backup restore {tmp_path} FILE`" in capsys.readouterr().err


@pytest.mark.parametrize("name", ["absent", "x" * 300], ids=["absent", "too long"])
def test_a_file_that_cannot_be_looked_at_is_refused_in_one_line(name, tmp_path, capsys):
    assert run(["restore", str(tmp_path / name)]) == 2
    assert "does not exist" in capsys.readouterr().err


def test_remedies_name_the_directory(nodes):
    nodes.restore("a.db", "first", finishes=False)
    seen = replace(nodes.seen(["n3"]), place=Place(directory=Path("other")))
    assert "`clientctl restore --dir other a.db`" in str(plan(seen).problems)
    with pytest.raises(InvalidSetup, match="`clientctl snapshot save --dir other FILE`"):
        nodes.plan(seen, "a.db")


def test_ctrl_c_within_a_nursery_is_one_line_in_any_command(monkeypatch, capsys):
    def interrupt(*_, **__):
        raise BaseExceptionGroup("", [OSError(), BaseExceptionGroup("", [KeyboardInterrupt()])])

    monkeypatch.setattr(application.root, "main", interrupt)
    assert (run(["doctor"]), capsys.readouterr().err) == (130, "interrupted\n")


@pytest.mark.parametrize("is_finished", [True, False])
def test_the_restores_of_an_earlier_release_are_finished_and_undone(nodes, is_finished):
    """Two were interrupted while their clusters served. The user ann was added between them."""

    def seen():
        found = contents.of_directories(list(map(str, nodes.root.glob("var/lib/raftd/*"))))
        data = {path.removeprefix(str(nodes.root)): it for path, it in found.items()}
        made = observed(volumes={"n1": restorer.volume("n1")}, data=data, cluster=ClusterStatus())
        made.claims["n1"]["has_data"] = True
        return replace(made, description=replace(made.description, machines=made.description.machines[:1]))

    def users_after(command, digest=""):
        before = seen()
        record = planning.choose_record(before, ["n1"], command, digest, 1)
        made = planning.plan_restore(before, plan(before, restores=True), record, None)
        if planning.needs_snapshot(record):
            (path,) = planning.earlier_copies(before, record)["n1"]
            offline_snapshot.save([Path(f"{nodes.root}{path}")], file := nodes.root / "earlier.db")
            nodes.snapshot_of = lambda *_: ""
            nodes.fill = lambda directory, _: fill_directory(file, Path(f"{nodes.root}{directory}"))
        nodes.apply(before, record, made, "")
        nodes.finish(record)
        assert not seen().unfinished_restore
        return seen().data["/var/lib/raftd/n1"]["users"]

    shutil.rmtree(nodes.root / "var")
    unpack(TESTS / "releases/815443fa-restores.tar.xz", nodes.root)
    if is_finished:
        assert users_after("second.db", seen().unfinished_restore["digest"]) == ["root"]
    assert users_after("--undo") == ["ann", "root"]


def test_an_undo_that_0_4_0_has_begun_is_finished(nodes):
    """It restores a snapshot of the earlier data. n1 has switched, n2 is halfway, and n3 has only stopped."""
    shutil.rmtree(nodes.root / "var")
    unpack(TESTS / "releases/6f72f750-undo.tar.xz", nodes.root)
    assert not planning.puts_back(nodes.seen().unfinished_restore)
    nodes.restore("--undo")
    replaced = nodes.data(*(f"{name}.before-2" for name in NODES))
    assert (nodes.data(), replaced, nodes.seen().unfinished_restore) == ({"old"}, {"written"}, None)


@pytest.mark.parametrize(("cluster_id", "expected"), [(0, "old"), (2, "first"), (None, "second")])
def test_an_undo_passes_over_a_restore_only_if_that_has_certainly_not_served(nodes, cluster_id, expected):
    nodes.cluster_id = {"old": 1, "first": cluster_id, "second": 3}.get
    nodes.restore("", "first", finishes=False)
    nodes.restore("--rev=3", "second")
    with pytest.raises(InvalidSetup, match="no node has data") if cluster_id is None else nullcontext():
        nodes.restore("--undo")
    assert nodes.data() == {expected}


def test_a_node_that_cannot_take_part_is_named_before_anything_stops(nodes):
    seen = nodes.seen()
    delivery, (first, *others) = plan(seen, restores=True), seen.description.machines
    by_hand = replace(seen, description=replace(seen.description, machines=[replace(first, ssh=""), *others]))
    with pytest.raises(InvalidSetup, match="n1 has no SSH"):
        planning.choose_nodes(by_hand, delivery)
    seen.inspection.cut_off.add("n2")
    with pytest.raises(InvalidSetup, match="n2 cannot reach"):
        planning.choose_nodes(seen, delivery)


def test_an_undo_warns_if_only_a_minority_has_its_earlier_data(nodes):
    nodes.restore("", "never bootstrapped", finishes=False)
    for name, warns in (("n1", False), ("n2", True)):
        shutil.rmtree(nodes.root / f"var/lib/raftd/{name}.before-1")
        _, made = nodes.plan(nodes.seen(), "--undo")
        assert ("only on n3, so there will be no quorum" in str(made.warnings)) == warns
        assert "every write since that restore will be lost" in str(made.steps)


def test_an_undo_goes_back_over_no_restore_that_was_finished_or_that_one_node_has_served(nodes):
    nodes.restore("", "first")
    nodes.restore("--rev=2", "second")
    nodes.restore("--undo")
    assert nodes.data() == {"first"}
    nodes.restore("--rev=3", "third", finishes=False)
    nodes.fill("/var/lib/raftd/n1", "written")
    nodes.restore("--rev=4", "fourth")
    nodes.restore("--undo")
    assert nodes.data("n1") == {"written"}


def interrupt(nodes, command, text, switched=(), moved=()):
    """Leave a restore with these nodes switched, and with these files of n1 set aside."""
    seen = nodes.seen()
    record, made = nodes.plan(seen, command)
    steps = [step for step in made.steps if step.phase is not Phase.SWITCH_DATA or step.name in switched]
    nodes.apply(seen, record, replace(made, steps=steps), text)
    if moved:
        restorer._save_stage("n1", nodes.seen().volumes["n1"]["records"][-1], restorer.EMPTYING)
        (aside := Path(f"{nodes.root}{restorer.earlier_data('n1', record['id'])}")).mkdir()
        for file in moved:
            (nodes.root / "var/lib/raftd/n1" / file).rename(aside / file)


def test_a_restore_that_only_some_nodes_have_switched_to_has_not_served(nodes):
    """Even if their data does not tell."""
    nodes.cluster_id = {"old": 1, "first": None, "second": 3}.get
    interrupt(nodes, "", "first", switched=["n1"])
    nodes.restore("--rev=3", "second")
    nodes.restore("--undo")
    assert nodes.data() == {"old"}


def test_data_that_is_half_set_aside_still_shows_that_it_has_not_served(nodes):
    nodes.restore("", "first", finishes=False)
    interrupt(nodes, "--rev=3", "second", moved=["log.mdb"])
    nodes.restore("--undo")
    assert nodes.data() == {"old"}


@pytest.mark.parametrize("members", [NODES, NODES[:2]])
@pytest.mark.parametrize("unknown", ["the clusters' ids", "its own"])
def test_without_cluster_ids_the_members_tell_whether_a_node_has_stayed_out(nodes, unknown, members):
    nodes.restore("", "written", dead=["n3"])
    if unknown == "its own":
        nodes.fill("/var/lib/raftd/n3", "never bootstrapped")
    else:
        for log in nodes.root.glob("var/lib/raftd/n[12]*/log.mdb"):
            log.unlink()
        nodes.fill("/var/lib/raftd/n3", "old")
    nodes.members = members
    seen = nodes.seen()
    undoing = seen.last_restore | {"id": 2, "command": "--undo"}
    assert (planning.incoming_of(seen, undoing, "n3") == "") == ("n3" not in members)


@pytest.mark.parametrize("has_tables", [True, False])
def test_earlier_data_counts_towards_the_quorum_if_any_of_its_halves_has_the_tables(nodes, has_tables):
    shutil.rmtree(nodes.root / "var/lib/raftd/n2")
    interrupt(nodes, "", "first", moved=["log.mdb"])
    if not has_tables:
        (nodes.root / "var/lib/raftd/n1/data.mdb").unlink()
    assert ("only on n3" in str(nodes.plan(nodes.seen(), "--undo")[1].warnings)) != has_tables
