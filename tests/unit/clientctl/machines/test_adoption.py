"""What a restore makes of a snapshot's users and lineage, and what its plan says of them."""

import os
import time
from contextlib import closing
from dataclasses import replace

import pytest

from clientctl.tools.backup.snapshot_file import META, VERSIONS, SnapshotFile, rows_of, write_snapshot
from clientctl.tools.certificates.issuing import Holder
from clientctl.tools.machines.describe.last_seen import LastSeen
from clientctl.tools.machines.errors import InvalidSetup
from clientctl.tools.machines.plan.planning import Options, Phase
from clientctl.tools.machines.raftd_python import contents
from clientctl.tools.machines.raftd_python.receiver import EMPTY
from clientctl.tools.machines.restore import adoption, observation
from clientctl.tools.machines.ssh import remote
from clientctl.tools.machines.system_python.host import Refused
from clientctl.tools.users.changes import Accounts
from raftd.backup.__main__ import main as fill_directory
from raftd.backup.auth_buckets import buckets_of, policy_in
from raftd.backup.revision_bump import proposed_revision
from raftd.kv import TABLES
from raftd.kv.auth.policy import Access, Permission, Policy, User
from raftd.shared.lineage import SNAPSHOT_KEY, Lineage, ancestors_in
from raftd.shared.pb.kv_pb2 import Event
from raftd.shared.pb.table_pb2 import ServerReport
from raftd.shared.tls.identity import Role
from raftd.store import Store
from tests.support.programs import TESTS
from tests.unit.clientctl.machines.observations import NODES, cluster_status, observed, plan

OURS, ORIGIN, OTHER = 0xA, 0xB, 0xC
OWN_KEYS = (Permission(Access.READWRITE, b"app/", b"app0"),)
SECRETS = (Permission(Access.READ, b"secret", b""),)
OPEN = Policy()
CUSTOM = Policy(True, 5, {"root": User(b"hash", ("root",)), "app": User(b"", ("app",))}, {"app": SECRETS})


def protected():
    seen = observed(last_seen=LastSeen(True, [OURS, ORIGIN]), accounts=Accounts(True, {"root", "app", "ann"}))
    seen.cluster.leader.table.policy = 1
    return seen


@pytest.fixture
def file(tmp_path):
    return tmp_path / "a.db"


def adopt(file, seen, policy=OPEN, cluster_id=0, **options):
    meta = [(SNAPSHOT_KEY, Lineage(cluster_id).encode(9))] if cluster_id else []
    versions = rows_of([Event(kv={"key": b"a", "mod_revision": 9})])
    write_snapshot(file, {VERSIONS: versions, META: meta, **buckets_of(policy)})
    os.utime(file, (86400, 86400))
    return adoption.of_snapshot(seen, Options(**options), observation.of_file(file))


@pytest.mark.parametrize("policy", [OPEN, CUSTOM, replace(CUSTOM, enabled=False)])
@pytest.mark.parametrize("cluster_id", [0, OTHER])
def test_foreign_data_gets_the_delivered_users_and_lineage(file, policy, cluster_id):
    adopted = adopt(file, protected(), policy, cluster_id)
    for text in ("ANOTHER cluster", "stays on", "ann will no longer exist", "new timeline"):
        assert text in str(adopted.notes)
    contents.replace_buckets(str(file), adopted.buckets)
    with SnapshotFile(file) as rewritten:
        found, meta = policy_in(rewritten.rows), dict(rewritten.rows(META))
    assert found.enabled
    assert found.users["root"] == policy.users.get("root", User(b"", ("root",)))
    assert OWN_KEYS in [found.roles[role] for role in found.users["app"].roles]
    assert policy.roles.items() <= found.roles.items()
    assert ancestors_in(meta[SNAPSHOT_KEY], 9)[-2:] == ((OURS, 0), (ORIGIN, 0))


def test_a_machine_rewrites_only_an_intact_snapshot_and_reads_the_result(file, connection, tmp_path):
    buckets, data = adopt(file, protected()).buckets, tmp_path / "data"
    remote.call_installed(connection, contents.replace_buckets, str(file), buckets)
    fill_directory(file, data)
    (found,) = remote.call_installed(connection, contents.of_directories, [str(data), "absent"]).values()
    assert (found["cluster_id"], found["has_auth"], found["users"]) == (0, True, ["app", "root"])
    file.write_bytes(file.read_bytes().replace(b"app0", b"zzzz"))
    with pytest.raises(Refused, match="digest does not match"):
        remote.call_installed(connection, contents.replace_buckets, str(file), buckets)


def test_the_clusters_own_data_is_unchanged_and_its_moment_is_local_too(file):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "JST-9")
        time.tzset()
        adopted = adopt(file, protected(), CUSTOM, OURS)
    time.tzset()
    assert not adopted.buckets
    assert adopted.notes[0].startswith("Data: this cluster's (a)")
    assert adopted.notes[0].endswith("1970-01-02 00:00:00 UTC (1970-01-02 09:00:00 JST here)")


def test_only_the_operator_disables_authentication(file):
    assert adopt(file, protected(), OPEN, OURS).has_auth
    assert "GOES OFF" in str(adopt(file, protected(), accepts_open=True).notes)
    assert not adopt(file, observed(last_seen=LastSeen(False))).has_auth
    with pytest.raises(InvalidSetup, match="record of whether"):
        adopt(file, observed(EMPTY))
    with pytest.raises(InvalidSetup, match="would be unprotected"):
        adoption.of_data(protected(), Options(), [], is_in_use=False)
    assert not adoption.of_data(protected(), Options(accepts_open=True), [], is_in_use=False).has_auth
    assert plan(observed(EMPTY, last_seen=LastSeen(True)), bootstraps_again=True).names_in(Phase.CHANGE_USERS)


def test_any_readable_record_of_authentication_counts():
    texts = ["", "[]", '{"lineage": 1}', LastSeen(False, [1, 2]).as_json(), LastSeen(True, [3, 3]).as_json()]
    assert LastSeen.of_texts(texts) == LastSeen(True, [1, 2])


def test_a_proxy_of_the_replaced_cluster_does_not_decide_who_the_members_are():
    found = cluster_status(NODES)
    found.add("proxy", [ServerReport(table={"cluster_id": 7, "term": 9, "members": [{"name": "former"}]})])
    assert [member.name for member in found.members] == NODES


def test_authentication_is_turned_on_in_data_that_has_all_users_already(file):
    contents.replace_buckets(
        str(file), adopt(file, protected(), replace(CUSTOM, enabled=False), OURS).buckets
    )
    with SnapshotFile(file) as rewritten:
        found = policy_in(rewritten.rows)
    assert (found.enabled, found.revision, found.users) == (True, CUSTOM.revision + 1, CUSTOM.users)


@pytest.mark.parametrize(
    ("policy", "options", "has_auth"),
    [(CUSTOM, {}, True), (OPEN, {"enables_auth": True}, True), (OPEN, {"accepts_open": True}, False)],
)
def test_without_a_record_the_data_or_the_operator_decides(file, policy, options, has_auth):
    assert adopt(file, observed(EMPTY), policy, **options).has_auth == has_auth


@pytest.mark.parametrize(
    ("is_file", "lineage", "cluster_id", "is_granted"),
    [(True, [], OTHER, False), (True, [], 0, True), (False, [OURS], OTHER, False)],
)
def test_a_user_gains_keys_only_in_a_file_that_is_known_to_be_foreign(
    file, is_file, lineage, cluster_id, is_granted
):
    seen = observed(last_seen=LastSeen(True, lineage))
    adopt(file, seen, CUSTOM, cluster_id)
    snapshot = observation.of_file(file)._replace(digest="digest" * is_file)
    assert bool(adoption.of_snapshot(seen, Options(), snapshot).buckets) == is_granted


def test_the_delivered_users_are_never_locked_out(file):
    policy = Policy(
        False, 5, {"root": User(b"", ("other",))}, {"other": (), "root": SECRETS, "app": OWN_KEYS}
    )
    contents.replace_buckets(str(file), adopt(file, protected(), policy, OURS).buckets)
    with SnapshotFile(file) as rewritten:
        found = policy_in(rewritten.rows)
    assert (found.is_root("root"), found.users["app"].roles) == (True, ("app",))


def copy(auth_revision, has_auth):
    return {
        "cluster_id": 1,
        "written_ms": 0,
        "has_auth": has_auth,
        "auth_revision": auth_revision,
        "users": ["root"],
    }


def test_the_newest_copy_tells_whether_data_has_authentication():
    for seen in (protected(), observed()):
        adopted = adoption.of_data(seen, Options(), [copy(1, False), copy(2, True)], is_in_use=False)
        assert adopted.has_auth
        assert "root with the passwords and roles in that data; app with the permissions" in str(
            adopted.notes
        )
    with pytest.raises(InvalidSetup, match="would be unprotected"):
        adoption.of_data(protected(), Options(), [copy(1, True), copy(2, False)], is_in_use=False)
    for requires_auth in (False, True):
        running = observed(last_seen=LastSeen(requires_auth))
        assert adoption.of_data(running, Options(), [], is_in_use=True).has_auth == requires_auth


@pytest.mark.parametrize(
    ("recorded", "directory", "requires_auth"),
    [(None, "n1", True), (False, "n1", False), (False, "n1.before-1", True)],
)
def test_the_data_of_one_node_is_evidence_of_authentication(recorded, directory, requires_auth):
    volumes = {name: {"records": [{"id": 1, "stage": 1, "nodes": NODES}]} for name in NODES}
    data = {f"/var/lib/raftd/{directory}": copy(1, True), "/var/lib/raftd/n2": copy(1, False)}
    seen = observed(last_seen=LastSeen(recorded), volumes=volumes, data=data)
    assert adoption.with_evidence_of_auth(seen).last_seen.requires_auth == requires_auth


def test_the_records_of_earlier_releases_are_read():
    text = (TESTS / "releases/d6846621-last-seen.json").read_text()
    assert LastSeen.of_texts([text]) == LastSeen(True, [0x9F8405433283BA7B, 0x2108094220ED5C71])
    text = (TESTS / "releases/c6501ba4-last-seen.json").read_text()
    backup = {"url": "/var/lib/raftd-backup", "max-size": "20GiB", "keep": "48h", "keep-daily": "30"}
    assert LastSeen.of_texts([text]) == LastSeen(True, [0xE440EC6CE74B062E] * 2, backup)


def test_a_user_named_like_an_admin_in_foreign_data_gains_nothing(file):
    seen = protected()
    seen = replace(seen, description=replace(seen.description, people=[Holder("ann", Role.ADMIN)]))
    ann = User(b"hash", ("app",))
    adopted = adopt(file, seen, replace(CUSTOM, users=CUSTOM.users | {"ann": ann}), OTHER)
    contents.replace_buckets(str(file), adopted.buckets)
    with SnapshotFile(file) as rewritten:
        assert policy_in(rewritten.rows).users["ann"] == ann


@pytest.mark.parametrize("reached", [10, 5 * 10**13, 10**17])
def test_a_cluster_that_is_ahead_of_the_clock_goes_on_from_there(file, tmp_path, reached):
    seen = protected()
    seen.cluster.leader.table.revision = reached
    contents.replace_buckets(str(file), adopt(file, seen, cluster_id=OURS).buckets)
    fill_directory(file, tmp_path / "data")
    with closing(Store.open(tmp_path / "data", tables=TABLES)) as store:
        assert reached < proposed_revision(store) < max(10**14, 2 * reached)
