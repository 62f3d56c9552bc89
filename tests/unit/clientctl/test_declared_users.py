"""Declared users at a real node: what is granted, what is withdrawn, and what stays."""

import io
import itertools
import json
import shlex
import sys
from contextlib import suppress
from unittest.mock import AsyncMock

import pytest
import trio

from clientctl import Client
from clientctl.errors import NotDone
from clientctl.main import run
from clientctl.tools.members.steps import Blocked
from clientctl.tools.users import reconciliation
from clientctl.tools.users.changes import Accounts, User, below, changes_for, deleted_by_hand
from clientctl.tools.users.passwords import signs_in
from clientctl.tools.users.reconciliation import read_accounts, reconcile_users
from raftd.shared import errors
from raftd.testing import Cluster
from tests.support.archives import unpack
from tests.support.programs import TESTS
from tests.support.waiting import BOUND_S

change = reconciliation._ensure_change


def user(name, **access_by_prefix):
    return User(name, {below(f"{prefix}/"): access for prefix, access in access_by_prefix.items()})


APP, ALICE = user("app", app="readwrite"), User("alice", is_admin=True)


@pytest.fixture(scope="module")
def endpoint():
    with Cluster() as cluster:
        yield cluster.endpoint


@pytest.fixture
async def root(endpoint):
    """A client of a node without authentication, whose only user is root."""
    async with Client(endpoint, timeout=BOUND_S) as anybody:
        await change(anybody, "UserAdd", name="root", password="secret")
    async with Client(endpoint, timeout=BOUND_S, user="root", password="secret") as client:
        yield client
        await empty(client)
        await change(client, "UserDelete", name="root")


async def empty(client):
    await change(client, "AuthDisable")
    for name in set((await client.call_auth("UserList")).users) - {"root"}:
        await change(client, "UserDelete", name=name)
    for role in (await client.call_auth("RoleList")).roles:
        await change(client, "RoleDelete", role=role)


async def declare(client, *users):
    said = []
    await reconcile_users(client, users, BOUND_S, allows=lambda _: True, report=said.append)
    return said


async def access(client):
    """Return what each user but root may do."""
    found = {}
    for name in set((await client.call_auth("UserList")).users) - {"root"}:
        found[name] = set()
        for role in (await client.call_auth("UserGet", name=name)).roles:
            permissions = [] if role == "root" else (await client.call_auth("RoleGet", role=role)).perm
            found[name] |= {"root"} if role == "root" else set()
            found[name] |= {f"{it.Type.Name(it.permType).lower()} {it.key.decode()}" for it in permissions}
    return found


async def by_hand(client, name, role, prefix):
    await change(client, "RoleAdd", name=role)
    await reconciliation._update_permissions(client, role, {}, {below(prefix): "read"})
    await change(client, "UserAdd", name=name, options={"no_password": True})
    await change(client, "UserGrantRole", user=name, role=role)


async def test_each_gets_its_user_once(root):
    assert await declare(root, APP, ALICE) == [
        "created the user app for the keys under app/",
        "created the user alice with the root role",
        "enabled authentication",
    ]
    assert await access(root) == {"app": {"readwrite app/"}, "alice": {"root"}}
    assert await declare(root, APP, ALICE) == []


async def test_only_what_the_declaration_has_lost_is_withdrawn(root):
    await declare(root, user("app", a="readwrite", b="readwrite", c="read"), user("old", a="read"), ALICE)
    await by_hand(root, "app", "app", "own/")
    await by_hand(root, "ann", "old", "ann/")
    await declare(root, user("app", b="read", c="read", d="write"))
    assert await access(root) == {
        "app": {"read b/", "read c/", "write d/", "read own/"},
        "ann": {"read a/", "read ann/"},
    }


async def test_whoever_leaves_leaves_no_role_and_returns_as_a_new_user(root):
    await declare(root, user("app", old="read"))
    await declare(root)
    assert (await root.call_auth("RoleList")).roles == ["root"]
    await declare(root, APP)
    assert await access(root) == {"app": {"readwrite app/"}}


async def test_a_refusal_ends_the_run_at_once(root):
    with pytest.raises(Blocked, match=r"cannot change the users: .*name is empty"):
        await declare(root, User(""))


async def test_an_outage_is_waited_out_until_the_timeout(autojump_clock):
    client = AsyncMock(**{"call_auth.side_effect": NotDone(*errors.NO_LEADER)})
    with pytest.raises(Blocked, match="no leader"):
        await declare(client, APP)
    assert BOUND_S <= trio.current_time() < 2 * BOUND_S


@pytest.mark.parametrize("has_record", [True, False])
@pytest.mark.parametrize(
    ("method", "fields"),
    [
        ("UserRevokeRole", {"name": "app", "role": "app"}),
        ("RoleRevokePermission", {"role": "app", "key": b"app/", "range_end": b"app0"}),
        ("RoleDelete", {"role": "app"}),
    ],
)
async def test_a_user_that_was_locked_out_stays_so(root, method, fields, has_record):
    await declare(root, APP)
    await change(root, method, **fields)
    if not has_record:
        await change(root, "RoleDelete", role="declared/app")
    await declare(root, APP, ALICE)
    assert await access(root) == {"app": set(), "alice": {"root"}}


async def test_a_changed_declaration_lets_nobody_back_in(root):
    await declare(root, APP, ALICE)
    await change(root, "UserRevokeRole", name="app", role="app")
    await change(root, "UserDelete", name="alice")
    await declare(root, user("app", other="read"), user("alice", alice="read"))
    assert await access(root) == {"app": set()}


async def test_a_deleted_user_returns_only_by_the_advice(root):
    await declare(root, APP)
    await change(root, "UserDelete", name="app")
    assert await declare(root, APP) == []
    (advice,) = deleted_by_hand([APP], await read_accounts(root, [APP]))
    assert advice.endswith("`clientctl role delete declared/app`")
    await change(root, "RoleDelete", role="declared/app")
    await declare(root, APP)
    assert await access(root) == {"app": {"readwrite app/"}}


async def test_a_user_of_the_same_name_is_reported_and_gains_nothing(root):
    await by_hand(root, "alice", "payroll", "payroll/")
    assert (
        "adopted the user alice, which already exists, leaving it unchanged (roles: payroll)"
        in await declare(root, ALICE)
    )
    assert await access(root) == {"alice": {"read payroll/"}}
    assert await declare(root) == ["deleted the user alice"]


async def test_a_name_that_is_declared_as_another_kind_has_only_the_new_access(root):
    await declare(root, APP, ALICE)
    declared = [User("app", is_admin=True), user("alice", alice="readwrite")]
    assert all(it.withdraws for it in changes_for(declared, await read_accounts(root, declared)))
    await declare(root, *declared)
    assert await access(root) == {"app": {"root"}, "alice": {"readwrite alice/"}}
    assert await declare(root, *declared) == []
    await declare(root, APP, ALICE)
    assert await access(root) == {"app": {"readwrite app/"}, "alice": {"root"}}


class Interrupted(Exception):
    pass


@pytest.mark.slow
async def test_the_next_run_finishes_one_that_ended_at_any_call(root, monkeypatch):
    first, second = [user("app", a="read", b="read"), user("old", a="read")], [user("app", b="write"), ALICE]
    wanted = [{"app": {"read a/", "read b/"}, "old": {"read a/"}}, {"app": {"write b/"}, "alice": {"root"}}]
    for last in itertools.count():
        is_complete = True
        for declared, result in zip((first, second), wanted, strict=True):
            changes = itertools.count()

            async def interrupted(client, method, changes=changes, last=last, **fields):
                if next(changes) == last:
                    raise Interrupted
                await change(client, method, **fields)

            with monkeypatch.context() as patch, suppress(Interrupted):
                patch.setattr(reconciliation, "_ensure_change", interrupted)
                await declare(root, *declared)
            is_complete &= next(changes) <= last
            found = await read_accounts(root, declared)
            assert found.is_enabled or found.was_never_enabled or last == 0
            await declare(root, *declared)
            assert await access(root) == result, last
            assert not [
                role for role in (await root.call_auth("RoleList")).roles if role.startswith("pending/")
            ]
        if is_complete:
            break
        await empty(root)
    assert last > 20


@pytest.mark.parametrize("declared", [ALICE, user("alice", a="read", b="readwrite")], ids=["admin", "client"])
async def test_an_interrupted_adoption_grants_nothing(root, monkeypatch, declared):
    for last in itertools.count():
        await declare(root)
        await by_hand(root, "alice", "alice", "own/")
        changes = itertools.count()

        async def interrupted(client, method, changes=changes, last=last, **fields):
            if next(changes) == last:
                raise Interrupted
            await change(client, method, **fields)

        with monkeypatch.context() as patch, suppress(Interrupted):
            patch.setattr(reconciliation, "_ensure_change", interrupted)
            await declare(root, declared)
        await declare(root, declared)
        assert await access(root) == {"alice": {"read own/"}}, last
        assert set((await root.call_auth("RoleList")).roles) == {"root", "alice", "declared/alice"}
        assert await declare(root, declared) == []
        if next(changes) <= last:
            break
        await empty(root)
    assert last > 1


async def test_a_rollback_withdraws_what_an_interrupted_run_has_granted(root, monkeypatch):
    async def interrupted(client, method, **fields):
        await change(client, method, **fields)
        if (method, fields.get("name")) == ("RoleGrantPermission", "app"):
            raise Interrupted

    for earlier in ([], [APP]):
        await declare(root, *earlier)
        with monkeypatch.context() as patch, pytest.raises(Interrupted):  # noqa: PT012 (it patches)
            patch.setattr(reconciliation, "_ensure_change", interrupted)
            await declare(root, user("app", secret="read", app="readwrite"))
        await declare(root, APP)
        assert await access(root) == {"app": {"readwrite app/"}}
        assert await declare(root, APP) == []


@pytest.mark.parametrize(
    ("before", "after", "withdraws"),
    [("read", "readwrite", False), ("readwrite", "read", True), ("read", "write", True)],
)
def test_less_access_is_a_withdrawal(before, after, withdraws):
    found = Accounts(True, {"app"}, records={"app": user("app", a=before, b="read").permissions})
    assert [it.withdraws for it in changes_for([user("app", a=after, b="read")], found)] == [withdraws]


@pytest.mark.parametrize(
    ("markers", "result"),
    [
        ({"creating/app": {}, "granting/app": {below("x/"): "read"}}, {"readwrite app/"}),
        ({"declared/app": APP.permissions, "granting/app": {below("x/"): "read"}}, set()),
        ({"declared/app": {below("old/"): "read"}, "adopting/app": {}}, {"read x/"}),
    ],
    ids=["creating", "granting", "adopting"],
)
async def test_a_change_that_0_3_0_has_begun_is_finished(root, markers, result):
    await by_hand(root, "app", "app", "x/")
    for role, permissions in {**markers, "creating/root": {}}.items():
        await change(root, "RoleAdd", name=role)
        await reconciliation._update_permissions(root, role, {}, permissions)
    assert (await read_accounts(root, [APP])).was_never_enabled
    await declare(root, APP)
    assert await access(root) == {"app": result}
    assert set((await root.call_auth("RoleList")).roles) == {"root", "app", "declared/app"}
    assert (await read_accounts(root, [APP])).records == {"app": APP.permissions}


async def test_the_users_that_0_3_0_has_declared_stay_as_they_are(tmp_path):
    """It has adopted `legacy`, and was interrupted while it created `half`. `gone` was deleted by hand."""
    app, gone = user("app", app="readwrite", shared="read"), user("gone", gone="read")
    declared = [app, ALICE, user("legacy", legacy="write"), gone, user("half", half="read")]
    unpack(TESTS / "releases/3ceb9a83-users.tar.xz", tmp_path)
    with Cluster(directory=tmp_path / "cluster") as cluster:
        async with Client(cluster.endpoint, timeout=BOUND_S, user="root", password="secret") as client:
            assert await declare(client, *declared) == ["created the user half to read the keys under half/"]
            assert await access(client) == {
                "app": {"readwrite app/", "read shared/"},
                "alice": {"root"},
                "legacy": {"read own/"},
                "half": {"read half/"},
            }
            assert await signs_in(client, "app", "old-app")
            found = await read_accounts(client, declared)
            assert (found.records, found.pending) == ({it.name: it.record for it in declared}, {})
            await declare(client, APP)
            assert await access(client) == {"app": {"readwrite app/"}}


async def test_the_changes_that_0_4_0_has_begun_are_finished(tmp_path):
    """It was interrupted after enabling authentication, after granting `secret/` to `app`, before giving
    `half` its role, and halfway through the first record of `legacy`."""
    declared = [APP, user("half", half="read"), user("legacy", legacy="write")]
    unpack(TESTS / "releases/6f72f750-users.tar.xz", tmp_path)
    with Cluster(directory=tmp_path / "cluster") as cluster:
        async with Client(cluster.endpoint, timeout=BOUND_S, user="root", password="secret") as client:
            assert set((await read_accounts(client, declared)).pending) == {"root", "app", "half", "legacy"}
            await declare(client, *declared)
            assert await access(client) == {
                "app": {"readwrite app/"},
                "half": {"read half/"},
                "legacy": {"read own/"},
            }
            assert await signs_in(client, "app", "old-app")
            found = await read_accounts(client, declared)
            assert (found.records, found.pending) == ({it.name: it.record for it in declared}, {})


async def test_a_rollback_withdraws_the_role_root_of_an_interrupted_run(root, monkeypatch):
    async def interrupted(client, method, **fields):
        await change(client, method, **fields)
        if method == "UserGrantRole":
            raise Interrupted

    await declare(root, APP)
    with monkeypatch.context() as patch, pytest.raises(Interrupted):  # noqa: PT012 (it patches)
        patch.setattr(reconciliation, "_ensure_change", interrupted)
        await declare(root, User("app", is_admin=True))
    await declare(root, APP)
    assert await access(root) == {"app": {"readwrite app/"}}


@pytest.fixture
def as_root(root, endpoint):
    async def command(*arguments):
        flags = [f"--endpoints={endpoint}", f"--timeout={BOUND_S}", "--user=root:secret"]
        return await trio.to_thread.run_sync(run, [*flags, *arguments])

    return command


@pytest.fixture
def job(as_root, monkeypatch):
    """Run the chart's command for the user app, whose permissions are pairs of access and prefix."""

    async def declare_app(*permissions, secret=None):
        monkeypatch.setenv("PASSWORD_0", secret or "")
        entry = {
            "name": "app",
            "permissions": [{"access": access, "prefix": prefix} for access, prefix in permissions],
            "passwordVariable": "" if secret is None else "PASSWORD_0",
        }
        return await as_root("user", "declare", json.dumps([entry]))

    return declare_app


async def test_the_chart_joins_the_permissions_of_a_prefix(root, job):
    assert await job(("read", "it's/"), ("write", "it's/"), ("read", "b/"), ("read", "b/")) == 0
    assert await access(root) == {"app": {"readwrite it's/", "read b/"}}


async def test_the_chart_refuses_an_empty_prefix_or_secret(root, job):
    assert await job(("read", "")) == await job(secret="") == await job(secret="\n") == 2
    assert await access(root) == {}


async def test_the_chart_leaves_an_undeclared_permission_of_an_earlier_chart_to_the_operator(
    root, job, as_root, capfd
):
    await by_hand(root, "app", "app", "/")
    assert await job(("read", "/app/")) == 3
    assert await access(root) == {"app": {"read /"}}
    assert await as_root(*shlex.split(capfd.readouterr().err.split("`")[1])[1:]) == 0
    assert await job(("read", "/app/")) == 0
    assert await access(root) == {"app": {"read /app/"}}
    await by_hand(root, "app", "app", "own/")
    assert await job() == 0
    assert await access(root) == {"app": {"read own/"}}
    assert (
        "Warning: the role app has a permission (read) that is not in the chart's values"
        in capfd.readouterr().err
    )


async def test_the_chart_applies_a_new_secret_once(root, job):
    for secret in ("first", "pass word\r\n"):
        assert await job(secret=secret) == 0
        assert await signs_in(root, "app", secret.strip())
    before = await root.call_auth("AuthStatus")
    assert await job(secret="pass word") == 0
    assert (await root.call_auth("AuthStatus")).authRevision == before.authRevision


@pytest.mark.parametrize("is_enabled", [True, False])
async def test_no_password_is_reported_as_set_for_a_user_who_can_have_none(
    root, job, as_root, is_enabled, monkeypatch, capfd
):
    assert await job() == 0
    assert await job(secret="new") == 3
    if not is_enabled:
        await change(root, "AuthDisable")
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"new\n")))
    assert await as_root("user", "passwd", "app", "--interactive=false") == 3
    assert capfd.readouterr().err.count("cannot be given one") == 2


async def test_a_password_on_standard_input_is_the_whole_line(root, as_root, monkeypatch):
    await declare(root)
    for command, phrase in (("add", "my long phrase"), ("passwd", "my other phrase ")):
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(f"{phrase}\n".encode())))
        assert await as_root("user", command, "ann", "--interactive=false") == 0
        assert await signs_in(root, "ann", phrase)


async def test_changes_of_users_are_logged_with_their_author_and_without_secrets(root, caplog):
    await declare(root)
    with caplog.at_level("INFO", "raftd"):
        await change(root, "UserAdd", name="ann", password="hunter2")
        await change(root, "UserAdd", name="ann", password="hunter2")
        await change(root, "UserGrantRole", user="ann", role="root")
        await root.call_auth("AuthStatus")
    added, granted = (it for it in caplog.messages if "a change of users" in it)
    assert {"operation=UserAdd", "user=root", "name=ann", "result=ok"} <= set(added.split())
    assert {"operation=UserGrantRole", "user=root", "name=ann", "role=root"} <= set(granted.split())
    assert "hunter2" not in caplog.text


async def test_the_charts_command_names_a_user_that_stays_deleted(root, endpoint, capfd):
    await declare(root, User("ann"))
    await change(root, "UserDelete", name="ann")
    users = json.dumps([{"name": "ann", "permissions": [], "passwordVariable": ""}])
    arguments = [f"--endpoints={endpoint}", f"--timeout={BOUND_S}", "user", "declare", users]
    assert await trio.to_thread.run_sync(run, [*arguments, "--user=root:secret"]) == 0
    assert "Warning: the user ann was deleted by hand" in capfd.readouterr().err
