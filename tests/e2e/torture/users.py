"""Enables authentication, and changes passwords and roles while their users write."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import count
from random import Random

import trio
from google.protobuf.message import Message

from bench.clusters.certificates import ADMIN
from clientctl.connection.link import KV
from clientctl.user import AUTH
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb import auth_pb2 as auth
from raftd.shared.pb.rpc_pb2 import DeleteRangeRequest
from tests.e2e.torture.clients import PASSWORD, by_library
from tests.e2e.torture.cluster import Cluster, eventually
from tests.e2e.torture.load import recorded
from tests.e2e.torture.requests import ALL_KEYS, Requests

USERS = ("ann", "bob", "cyd")
PAUSE_S = (0.5, 4.0)
BURST_TASKS, BURST_S = 16, 0.3
PROBE = DeleteRangeRequest(key=b"k never there")
"""A write that needs the users' permission and changes nothing."""
ALREADY_DONE = (errors.USER_EXISTS, errors.ROLE_EXISTS)


class Users:
    """Each grant uses a new role, and each revocation deletes it. So a request that timed out and takes
    effect late cannot bring a permission back."""

    def __init__(self, cluster: Cluster, random: Random) -> None:
        self._cluster, self._random = cluster, random
        self._roles: dict[str, str] = {}
        self._numbers = count(1)

    async def enable(self) -> None:
        """Add the users. The operator is root by the common name of its certificate."""
        for name in ("root", ADMIN):
            await self._change(auth.AuthUserAddRequest(name=name, options={"no_password": True}))
            await self._change(auth.AuthUserGrantRoleRequest(user=name, role="root"))
        for name in USERS:
            await self._change(auth.AuthUserAddRequest(name=name, password=PASSWORD))
            await self._grant(name)
        await self._change(auth.AuthEnableRequest())

    async def keep_changing(self) -> None:
        changes = [self._replace_role, self._change_password]
        while True:
            await trio.sleep(self._random.uniform(*PAUSE_S))
            name = self._random.choice(USERS)
            await self._random.choice(changes)(name, await self._sign_in(name))

    async def _change_password(self, name: str, token: str) -> None:
        """The password stays the same for the clients; its new hash invalidates all tokens."""
        async with self._busy(name):
            await self._change(auth.AuthUserChangePasswordRequest(name=name, password=PASSWORD))
        self._cluster.report.counts["passwords changed"] += 1
        await self._expect_refusal(token, f"a token of {name} from before a password change")

    async def _replace_role(self, name: str, token: str) -> None:
        async with self._busy(name):
            await self._change(auth.AuthRoleDeleteRequest(role=self._roles[name]), errors.ROLE_NOT_FOUND)
        self._cluster.report.counts["roles replaced"] += 1
        await self._expect_refusal(token, f"{name} without a role")
        await self._grant(name)

    @asynccontextmanager
    async def _busy(self, name: str) -> AsyncIterator[None]:
        """Add a burst of calls by a user, so that some of its writes share a log entry with the change."""
        cluster, label = self._cluster, f"burst-{next(self._numbers)}"
        requests = Requests(label, Random(self._random.random()))
        machines = self._random.choice([cluster.nodes, cluster.proxies])

        async def call_until(end: float) -> None:
            while not is_changed.is_set() and trio.current_time() < end:
                await call(requests.plain())

        is_changed = trio.Event()
        async with cluster.client_of(machines, name) as client, trio.open_nursery() as nursery:
            call = partial(recorded, cluster.report, label, partial(by_library, client))
            await call(requests.plain())  # signs in
            for _ in range(BURST_TASKS):
                nursery.start_soon(call_until, trio.current_time() + BURST_S)
            yield
            is_changed.set()

    async def _grant(self, name: str) -> None:
        role = self._roles[name] = f"role-{next(self._numbers)}"
        permission = {"permType": "READWRITE", **ALL_KEYS}
        await self._change(auth.AuthRoleAddRequest(name=role))
        await self._change(auth.AuthRoleGrantPermissionRequest(name=role, perm=permission))
        await self._change(auth.AuthUserGrantRoleRequest(user=name, role=role))

    async def _expect_refusal(self, token: str, who: str) -> None:
        machine = self._random.choice(self._cluster.machines)
        with suppress(Status):
            await self._cluster.ask(machine, KV["DeleteRange"], PROBE, {"token": token})
            self._cluster.report.problems.append(f"{machine.name} accepted a write by {who}")

    async def _sign_in(self, name: str) -> str:
        request = auth.AuthenticateRequest(name=name, password=PASSWORD)
        return (await eventually(f"a token for {name}", lambda: self._ask("Authenticate", request))).token

    async def _change(self, request: Message, *also_done: errors.Error) -> None:
        """Retry a change until it is acknowledged, or an earlier attempt turns out to have made it."""
        (method,) = (name for name, it in AUTH.items() if it.input_type is request.DESCRIPTOR)

        async def attempt() -> bool:
            try:
                await self._ask(method, request)
            except Status as status:
                if (status.code, status.text) not in (*ALREADY_DONE, *also_done):
                    raise
            return True

        await eventually(method, attempt)

    async def _ask(self, method: str, request: Message) -> Message:
        return await self._cluster.ask(self._random.choice(self._cluster.machines), AUTH[method], request)
