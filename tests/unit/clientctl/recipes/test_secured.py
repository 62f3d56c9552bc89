"""The recipes with users and with TLS, at a node and through a proxy."""

import pytest

from clientctl import Client
from clientctl.errors import InvalidRequest
from clientctl.recipes.lock_listing import find_locks
from clientctl.requests import put_request
from clientctl.user import AUTH
from raftd.shared.pb import auth_pb2 as auth
from tests.support.tls.client_ports import programs, serving
from tests.support.tls.etcd_certificates import TOOLS, EtcdCa
from tests.support.waiting import BOUND_S

PERMISSION = auth.Permission(permType=auth.Permission.READWRITE, key=b"a/", range_end=b"a0")
WRITE_ONLY = auth.Permission(permType=auth.Permission.WRITE, key=b"w/", range_end=b"w0")
SET_UP = [
    ("UserAdd", auth.AuthUserAddRequest(name="root", options={"no_password": True})),
    ("UserAdd", auth.AuthUserAddRequest(name="ann", options={"no_password": True})),
    ("RoleAdd", auth.AuthRoleAddRequest(name="a")),
    ("RoleGrantPermission", auth.AuthRoleGrantPermissionRequest(name="a", perm=PERMISSION)),
    ("RoleGrantPermission", auth.AuthRoleGrantPermissionRequest(name="a", perm=WRITE_ONLY)),
    ("UserGrantRole", auth.AuthUserGrantRoleRequest(user="ann", role="a")),
    ("UserGrantRole", auth.AuthUserGrantRoleRequest(user="root", role="root")),
    ("AuthEnable", auth.AuthEnableRequest()),
]


async def take(client, name):
    async with client.queue(name).take() as job:
        job.on_success(put_request("a/result", job.value))


async def work_and_repair(client, name):
    async def handle(job):
        queue.stop()
        raise LookupError

    queue = client.queue(name)
    job_id = await queue.put("bad")
    await queue.work(handle, max_attempts=1)
    assert ((await queue.status()).failed, len(await queue.jobs())) == (1, 1)
    assert [await queue.retry(job_id), await queue.remove(job_id)] == [True, True]


async def list_locks(client, name):
    async with client.lock(f"{name}-lock") as lock:
        (found,) = await find_locks(client, name.encode(), BOUND_S)
        assert found.holders[0].since_revision == lock.revision


async def hold_a_permit(client, name):
    async with client.semaphore(f"{name}-pool", 2):
        pass


async def register(client, name):
    async with client.register(f"{name}-service") as registration:
        await registration.set_value("up")


async def follow(client, name):
    async with client.cache(f"{name}/") as cache:
        await anext(cache.changes())


USES = [
    register,
    follow,
    lambda client, name: client.update(f"{name}-window", lambda _: "1", ttl=60),
    lambda client, name: client.get(name),
    lambda client, name: client.update(name, lambda _: "new"),
    hold_a_permit,
    lambda client, name: client.queue(name).put("job"),
    take,
    work_and_repair,
    list_locks,
    lambda client, name: client.lead(f"{name}-election", lambda leadership: leadership.proclaim("me")),
]


@programs
@pytest.mark.slow
async def test_a_prefix_is_permission_enough_and_a_refusal_is_not_waited_out(tmp_path, program):
    """A refusal that waited for the timeout would be no `InvalidRequest`."""
    made = EtcdCa(tmp_path, TOOLS["openssl"])
    for name in ("root", "ann", "ghost"):
        made.issue(name, {"CN": name})
    async with serving(program, made, ["--client-cert-auth"]) as port:

        def client_of(name):
            return Client([f"https://{port.address}"] * 2, tls=port.tls(name), timeout=BOUND_S)

        async with client_of("root") as root, client_of("ann") as ann, client_of("ghost") as ghost:
            for method, request in SET_UP:
                await root.call_once(AUTH[method], request)
            for use in USES:
                await use(ann, "a/name")
                for client, name in ((ann, "b/name"), (ghost, "a/name")):
                    with pytest.raises(InvalidRequest, match="permission denied"):
                        await use(client, name)
            assert await ann.get_value("a/result") == b"job"
            with pytest.raises(InvalidRequest, match="permission denied"):
                async with ann.register("w/service"):
                    pytest.fail("a key that cannot be read cannot be kept registered")
