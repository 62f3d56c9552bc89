"""Authorization: adjacent permissions are merged, and every member refuses the same commands."""

from dataclasses import fields, replace

import pytest

from raftd.core.messages import Entry, EntryKind
from raftd.kv.auth import policy as policies
from raftd.kv.auth.authorization import Authorizer
from raftd.kv.auth.commands import apply_change, encode_change
from raftd.kv.auth.policy import POLICY_VERSION, Access, Permission, Policy, User
from raftd.kv.evaluate.evaluator import Evaluator
from raftd.kv.evaluate.proposed_state import ProposedState
from raftd.kv.limits import LIMITS
from raftd.kv.schema.log_entry import Command, Group, Kind, NewerFormat, Outcome, single
from raftd.kv.schema.payload_codec import encode_payload
from raftd.shared import errors
from raftd.shared.pb import auth_pb2, rpc_pb2, session_pb2
from tests.support.kv.replica import Replica, replay
from tests.support.kv.users import Cluster, changes

READ, WRITE, BOTH = Access
NO_END = b"\0"


def policy(*permissions):
    users = {"root": User(b"", ("root",)), "ann": User(b"", ("r",)), "new": User(b"")}
    return Policy(enabled=True, users=users, roles={"r": permissions, "root": ()})


@pytest.mark.parametrize(
    ("access", "key", "end", "is_permitted"),
    [
        (READ, b"a", b"", True),
        (READ, b"a", b"c", True),  # two permissions, side by side
        (READ, b"a", b"c\0", False),
        (READ, b"b", b"d", False),
        (WRITE, b"a", b"", False),
        (WRITE, b"b", b"c", True),
        (READ, b"k", b"", True),
        (READ, b"k\0", b"", False),
        (READ, b"k", b"k\0", True),
        (READ, b"k", b"l", False),
        (READ, b"k", NO_END, False),
        (WRITE, b"x", NO_END, True),
        (WRITE, b"y", b"z", True),
        (READ, b"x", NO_END, False),
        (READ, b"", b"", False),
    ],
)
@pytest.mark.parametrize("version", [1, POLICY_VERSION])
def test_a_range_needs_permissions_for_all_of_it(access, key, end, is_permitted, version):
    permissions = (
        Permission(READ, b"a", b"b"),
        Permission(BOTH, b"b", b"c"),
        Permission(READ, b"a", b"a\xff"),
        Permission(READ, b"k", b""),
        Permission(WRITE, b"x", NO_END),
    )
    its = replace(policy(*permissions), version=version)
    assert its.permits("ann", access, key, end) is is_permitted
    assert its.permits("root", access, key, end)
    assert not its.permits("new", access, key, end)
    assert not its.permits("nobody", access, key, end)
    assert Policy.of_row(its.row()) == its


@pytest.mark.parametrize(("version", "is_permitted"), [(1, False), (POLICY_VERSION, True)])
def test_an_empty_range_counts_as_its_first_key_since_version_2(version, is_permitted):
    its = replace(policy(Permission(WRITE, b"x", NO_END)), version=version)
    assert its.permits("ann", WRITE, b"y", b"x") is is_permitted
    assert not its.permits("ann", WRITE, b"w", b"a")


def put(number, key, value=b"v"):
    return Command(Kind.PUT, number, value, key)


def error_of(result):
    return result.code, result.text


def test_a_refused_command_changes_nothing_and_the_others_are_done():
    cluster = Cluster()
    session = register(cluster, "ann")
    allowed, refused, last = cluster.of(
        "ann", put(1, b"a"), put(2, b"b"), put(3, b"a", b"w"), session=session
    )
    assert (allowed.code, last.code) == (0, 0)
    assert error_of(refused) == errors.PERMISSION_DENIED_ERROR
    assert cluster.call(rpc_pb2.RangeRequest(key=b"a")).kvs[0].value == b"w"
    assert not cluster.call(rpc_pb2.RangeRequest(key=b"b")).kvs


def register(cluster, user):
    (result,) = cluster.of(user, Command(Kind.REGISTER, 1, b""))
    assert not result.code
    return session_pb2.Registered.FromString(result.body).session


def test_a_session_and_its_results_are_its_users():
    """Its id can be guessed, and a result may hold values."""
    cluster = Cluster()
    session = register(cluster, "root")
    secret = rpc_pb2.PutRequest(key=b"b", value=b"new", prev_kv=True).SerializeToString()
    cluster.of("root", put(1, b"b", b"secret"), Command(Kind.PUT, 2, secret), session=session)
    (stolen,) = cluster.of("ann", Command(Kind.PUT, 2, secret), session=session)
    assert stolen.outcome == Outcome.SESSION_EXPIRED
    assert not stolen.body
    (unknown,) = cluster.of("ann", Command(Kind.PUT, 2, secret), session=session + 1)
    assert unknown.outcome == Outcome.SESSION_EXPIRED
    (repeated,) = cluster.of("root", Command(Kind.PUT, 2, secret), session=session)
    assert rpc_pb2.PutResponse.FromString(repeated.body).prev_kv.value == b"secret"


@pytest.mark.parametrize("user", ["", "unknown"])
def test_an_unknown_user_cannot_evict_sessions(user):
    (refused,) = Cluster().of(user, Command(Kind.REGISTER, 1, b""))
    assert refused.code


def test_a_revoked_permission_applies_to_the_next_command():
    cluster = Cluster()
    disable = encode_change("RoleDelete", auth_pb2.AuthRoleDeleteRequest(role="r").SerializeToString())
    payload = encode_payload(
        1, [single(Kind.AUTH, disable), Group.of(0, 0, [put(0, b"a")])], users=["root", "ann"]
    )
    done, refused = cluster.apply_entry(Entry(len(cluster.log) + 2, 1, EntryKind.COMMANDS, payload))
    assert not done.code
    assert error_of(refused) == errors.PERMISSION_DENIED_ERROR


@pytest.mark.parametrize(
    ("method", "request_"),
    [
        ("UserChangePassword", auth_pb2.AuthUserChangePasswordRequest(name="bob", hashedPassword="bmV3")),
        ("UserDelete", auth_pb2.AuthUserDeleteRequest(name="bob")),
        ("UserRevokeRole", auth_pb2.AuthUserRevokeRoleRequest(name="bob", role="r")),
        ("RoleRevokePermission", auth_pb2.AuthRoleRevokePermissionRequest(role="r", key=b"a")),
        ("RoleDelete", auth_pb2.AuthRoleDeleteRequest(role="r")),
    ],
)
def test_a_member_with_warm_caches_refuses_what_a_cold_one_refuses(method, request_):
    warm = Cluster()
    for change in changes(
        ("UserAdd", auth_pb2.AuthUserAddRequest(name="bob", hashedPassword="b2xk")),
        ("UserGrantRole", auth_pb2.AuthUserGrantRoleRequest(user="bob", role="r")),
    ):
        warm.of("root", Command(Kind.AUTH, 0, change[-1]))
    cached = warm.machine.policy(warm.transaction)
    bob = cached.signed_in("bob")
    assert cached.permits(bob, WRITE, b"a")
    cold = replay(warm.log)
    change = single(Kind.AUTH, encode_change(method, request_.SerializeToString()))
    payload = encode_payload(1, [change, Group.of(0, 0, [put(0, b"a")])], users=["root", bob])
    entry = Entry(len(warm.log) + 2, 1, EntryKind.COMMANDS, payload)
    done, refused = results = warm.apply_entry(entry)
    assert not done.code
    assert refused.code
    assert cold.apply_entry(entry) == results
    assert cold.tables() == warm.tables()


def test_a_changed_policy_inherits_no_cache():
    old = policy(Permission(READ, b"a", b""))
    old.permits("ann", READ, b"a")
    caches = [it.name for it in fields(old) if not it.compare]
    assert all(getattr(old, name) for name in caches)
    assert not any(getattr(replace(old, revision=9), name) for name in caches)


def test_a_leader_does_not_evaluate_forbidden_commands():
    """It leaves the refusal to the replicas that execute the command."""
    decisions = Evaluator(LIMITS, ProposedState(lambda: None), policy(Permission(WRITE, b"a", b"")))
    decisions.revision = 5
    group = Group.of(0, 0, [put(0, b"b")])
    assert decisions.evaluate(group, "ann") is None
    assert decisions.evaluate(group) is None
    assert decisions.revision == 5


@pytest.mark.parametrize("is_applied", [True, False], ids=["applied", "in flight"])
@pytest.mark.parametrize(("other_key", "is_evaluated"), [(b"a2", True), (b"z", False)])
def test_a_leader_evaluates_a_put_with_a_lease_if_the_user_may_write_all_its_keys(
    is_applied, other_key, is_evaluated
):
    replica, other = Replica(), rpc_pb2.PutRequest(key=other_key, lease=7)
    replica.call(rpc_pb2.LeaseGrantRequest(ID=7, TTL=60))
    if is_applied:
        replica.call(other)
    state = ProposedState(lambda: replica.machine.view(replica.transaction))
    decisions = Evaluator(LIMITS, state, policy(Permission(WRITE, b"a", b"b")))
    decisions.revision = 5
    if not is_applied:
        assert decisions.evaluate(single(Kind.PUT, other.SerializeToString()), "root")
    own = single(Kind.PUT, rpc_pb2.PutRequest(key=b"a1", lease=7).SerializeToString())
    assert (decisions.evaluate(own, "ann") is not None) is is_evaluated


def test_a_password_is_checked_once_for_many_keys(monkeypatch):
    marked = []
    mark = policies._fingerprint
    monkeypatch.setattr(policies, "_fingerprint", lambda user: marked.append(user) or mark(user))
    its = policy(Permission(READ, b"a", b"b"))
    ann = its.signed_in("ann")
    marked.clear()
    assert all(its.permits(ann, READ, b"a%d" % number) for number in range(100))
    assert not its.permits(ann, WRITE, b"a")
    assert len(marked) == 1
    changed = Policy(True, 3, {"ann": User(b"other", ("r",))}, its.roles)
    assert changed.name_of(ann) is None


@pytest.mark.parametrize("token_key", [b"", b"next key"])
def test_a_user_admitted_under_an_earlier_token_key_is_refused(token_key):
    before = replace(policy(Permission(READ, b"a", b"b")), token_key=b"key", version=POLICY_VERSION)
    after = replace(before, token_key=token_key)
    ann = before.signed_in("ann", with_token_key=True)
    assert before.permits(ann, READ, b"a")
    assert not after.permits(ann, READ, b"a")
    assert (after.name_of(ann), after.owner_of(ann)) == (None, "ann")
    # Entries of earlier formats must apply as they always did.
    assert after.permits(before.signed_in("ann"), READ, b"a")


CHECKS = {
    "forbidden": (READ, []),
    "check_range": (READ, b"a", b""),
    "check_command": (Kind.LEASE_GRANT, b"", b""),
    "check_txn": (rpc_pb2.TxnRequest(),),
    "check_time_to_live": (rpc_pb2.LeaseTimeToLiveRequest(),),
    "check_keep_alive": (1,),
    "check_leases": (),
}


@pytest.mark.parametrize("check", CHECKS)
def test_even_a_request_without_keys_needs_a_valid_user(check):
    for user, error in (
        ("", errors.USER_EMPTY),
        ("ann\0of an old password", errors.INVALID_AUTH_TOKEN),
        ("deleted\0fingerprint", errors.INVALID_AUTH_TOKEN),
        ("unknown", errors.PERMISSION_DENIED_ERROR),
    ):
        with pytest.raises(errors.Status) as refused:
            getattr(Authorizer(policy(), user, None, lambda *_: True), check)(*CHECKS[check])
        assert error_of(refused.value) == error


def test_a_lease_whose_keys_are_unknown_is_denied():
    with pytest.raises(errors.Status, match="permission denied"):
        Authorizer(policy(), "ann", None).check_keep_alive(1)


def changed(before, method, **fields):
    request = getattr(auth_pb2, f"Auth{method}Request")(**fields)
    return apply_change(before, encode_change(method, request.SerializeToString()))


def test_root_is_protected_only_while_authentication_is_enabled():
    disabled = replace(policy(), enabled=False)
    assert not changed(disabled, "UserRevokeRole", name="root", role="root").is_root("root")
    assert list(changed(disabled, "RoleDelete", role="root").roles) == ["r"]


def test_a_permission_for_no_key_is_refused():
    with pytest.raises(errors.Status, match="invalid auth management"):
        changed(policy(), "RoleGrantPermission", name="r", perm={"key": b"a", "range_end": b"a"})


def test_each_version_of_the_policy_keeps_its_rules():
    assert [Policy(version=version).owner_of("a\0b\0") for version in (1, 2)] == ["a", "a\0b"]
    with pytest.raises(NewerFormat):
        Policy.of_row(Policy(version=POLICY_VERSION + 1).row())


def test_a_change_that_makes_the_policy_too_large_is_refused_and_changes_nothing():
    cluster = Cluster()
    before = cluster.machine.policy(cluster.transaction)
    request = auth_pb2.AuthRoleGrantPermissionRequest(name="r", perm={"key": bytes(LIMITS.max_policy_bytes)})
    change = encode_change("RoleGrantPermission", request.SerializeToString())
    (refused,) = cluster.of("root", Command(Kind.AUTH, 0, change))
    assert refused.code == errors.RESOURCE_EXHAUSTED
    assert cluster.machine.policy(cluster.transaction) == before


def test_a_policy_of_the_new_version_may_be_larger():
    key = bytes(LIMITS.max_old_policy_bytes)
    request = auth_pb2.AuthRoleGrantPermissionRequest(name="r", perm={"key": key})
    change = encode_change("RoleGrantPermission", request.SerializeToString())
    cluster, commands = Cluster(), [Command(Kind.AUTH, 0, change)]
    assert cluster.of("root", *commands)[0].code == errors.RESOURCE_EXHAUSTED
    cluster.apply((Kind.RENEW_TOKENS, 0, 0, b""))  # the first one raises the policy's version
    assert cluster.of("root", *commands)[0].code == errors.OK
