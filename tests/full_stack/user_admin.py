"""Changes users, passwords, roles and permissions, and records each attempt in the history's facts."""

import itertools
from base64 import b64encode

import bcrypt
import trio
from google.protobuf.message import Message

from clientctl.errors import InvalidRequest, KeyValueError, NotDone
from raftd.shared.pb import auth_pb2 as auth
from tests.full_stack.accounts import ROOT_PASSWORD
from tests.full_stack.addresses import USER_ADMIN
from tests.full_stack.cluster import Cluster
from tests.full_stack.root_actor import RootActor
from tests.full_stack.vocabulary import USERS, means
from tests.harness.histories.access import AREAS, ENABLED, REFUSALS, ROOT
from tests.harness.histories.facts import Change


class UserAdmin(RootActor):
    def __init__(self, cluster: Cluster) -> None:
        super().__init__(USER_ADMIN, cluster)
        self._passwords = map("password{}".format, itertools.count(1))

    async def set_up(self) -> None:
        """Add root and `USERS`, who may use all keys, and enable authentication."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._add, ROOT, ROOT_PASSWORD)
            for user in USERS:
                nursery.start_soon(self._set_up_user, user)
        await self._change(auth.AuthEnableRequest(), {ENABLED: True})

    async def _set_up_user(self, user: str) -> None:
        await self._change(auth.AuthRoleAddRequest(name=user), {})
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._add, user, next(self._passwords))
            for area in AREAS:
                nursery.start_soon(self.grant, user, "readwrite", area)

    async def _add(self, user: str, password: str) -> None:
        await self._change(
            auth.AuthUserAddRequest(name=user, password=password), {("password", user): password}
        )
        await self._change(auth.AuthUserGrantRoleRequest(user=user, role=user), {("role", user): True})

    @means("changes the password of {user}", 4)
    async def change_password(self, user: str) -> None:
        password = next(self._passwords)
        request = auth.AuthUserChangePasswordRequest(name=user, password=password)
        await self._change(request, {("password", user): password})

    @means("changes the password hash of {user}")
    async def change_hash(self, user: str) -> None:
        password = next(self._passwords)
        hashed = b64encode(bcrypt.hashpw(password.encode(), bcrypt.gensalt()))
        request = auth.AuthUserChangePasswordRequest(name=user, hashedPassword=hashed)
        await self._change(request, {("password", user): password})

    @means("deletes {user} for {ms} ms")
    async def delete(self, user: str, ms: int) -> None:
        await self._change(
            auth.AuthUserDeleteRequest(name=user), {("password", user): None, ("role", user): False}
        )
        await trio.sleep(ms / 1000)
        await self._add(user, next(self._passwords))

    @means("revokes the role of {user} for {ms} ms")
    async def revoke_role(self, user: str, ms: int) -> None:
        await self._change(auth.AuthUserRevokeRoleRequest(name=user, role=user), {("role", user): False})
        await trio.sleep(ms / 1000)
        await self._change(auth.AuthUserGrantRoleRequest(user=user, role=user), {("role", user): True})

    @means("lets {user} {access} {area}", 2)
    async def grant(self, user: str, access: str, area: str) -> None:
        key, end = area.encode().split(b"..")
        permission = auth.Permission(permType=access.upper(), key=key, range_end=end)
        request = auth.AuthRoleGrantPermissionRequest(name=user, perm=permission)
        await self._change(request, {("access", user, area): access})

    @means("takes {area} from {user}", 2)
    async def revoke(self, area: str, user: str) -> None:
        key, end = area.encode().split(b"..")
        request = auth.AuthRoleRevokePermissionRequest(role=user, key=key, range_end=end)
        await self._change(request, {("access", user, area): None})

    @means("disables authentication for {ms} ms")
    async def disable(self, ms: int) -> None:
        await self._change(auth.AuthDisableRequest(), {ENABLED: False})
        await trio.sleep(ms / 1000)
        await self._change(auth.AuthEnableRequest(), {ENABLED: True})

    async def _change(self, request: Message, values: dict[object, object]) -> None:
        """Retry until the request is done, or rejected as it is."""
        recorded = self.cluster.history.facts.changes
        while self.cluster.has_users:
            changes = {fact: Change(value, self.story.now) for fact, value in values.items()}
            for fact, change in changes.items():
                recorded[fact].append(change)
            result = await self.ask(request)
            for fact, change in changes.items():
                if isinstance(result, NotDone):
                    recorded[fact].remove(change)
                elif not isinstance(result, KeyValueError):
                    change.ended = self.story.now
            if not isinstance(result, KeyValueError):
                return self.story.count("changes of users", bool(self.story.began))
            if isinstance(result, InvalidRequest) and (result.code, result.text) not in REFUSALS:
                return None
        return None
