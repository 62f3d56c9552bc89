"""Enables authentication with --root-password, before a node serves its first client.

This takes the same steps that an operator would. Several members may take them concurrently: each step is
idempotent, and once authentication is enabled, the remaining steps are refused because they are sent without
a user.
"""

from collections.abc import Awaitable, Callable
from typing import Final

import trio
from google.protobuf.message import Message

from raftd.kv.auth.policy import ROOT
from raftd.node.node import Node
from raftd.services.auth.passwords import Passwords, matches
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.limits import REQUEST_TIMEOUT_S, RETRY_S
from raftd.shared.log import get_logger
from raftd.shared.pb import auth_pb2
from raftd.shared.tasks.clock import current_time

log = get_logger()

WAITING: Final = "clients will not be served until the root password has taken effect"

Change = Callable[[str, Message, float], Awaitable[object]]
"""Calls a method of the Auth service by its name, with a deadline."""


async def enable_authentication(node: Node, change: Change, password: str) -> None:
    """Return once authentication is enabled on this node. Enabling it needs a quorum."""
    warn_at = current_time() + REQUEST_TIMEOUT_S
    # Hash before the calls begin, because under a tight CPU limit hashing alone can use up a call's deadline.
    hashed = "" if node.policy.enabled else await Passwords().hashed(password)
    while not node.policy.enabled:
        try:
            await _enable(node, change, hashed)
            log.always("authentication is enabled, with the given password for root")
        except Status as failed:
            if current_time() >= warn_at:
                log.warning(WAITING, reason=failed.text)
                warn_at = current_time() + REQUEST_TIMEOUT_S
        await trio.sleep(RETRY_S)
    if not await trio.to_thread.run_sync(matches, password.encode(), node.policy.users[ROOT].password):
        reason = "root already has a different password; change it with `clientctl user passwd root`"
        log.warning("an option has no effect", option="root-password", reason=reason)


async def _enable(node: Node, change: Change, hashed: str) -> None:
    async def call(method: str, request: Message) -> None:
        await change(method, request, current_time() + REQUEST_TIMEOUT_S)

    add_root = auth_pb2.AuthUserAddRequest(name=ROOT, hashedPassword=hashed)
    try:
        await call("UserAdd", add_root)
    except Status as failed:
        if not errors.USER_EXISTS.matches(failed):
            raise
        # Anybody may have added that user while authentication was disabled.
        await call(
            "UserChangePassword", auth_pb2.AuthUserChangePasswordRequest(name=ROOT, hashedPassword=hashed)
        )
        if (root := node.policy.users.get(ROOT)) is None or not root.password:
            # As in etcd, a user who was added without a password cannot be given one.
            await call("UserDelete", auth_pb2.AuthUserDeleteRequest(name=ROOT))
            await call("UserAdd", add_root)
    await call("UserGrantRole", auth_pb2.AuthUserGrantRoleRequest(user=ROOT, role=ROOT))
    await call("AuthEnable", auth_pb2.AuthEnableRequest())
