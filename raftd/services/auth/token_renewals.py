"""Replicates the state that tokens depend on: the signing key, renewals, and an up-to-date cluster time."""

import math
import secrets
from contextlib import suppress
from itertools import islice
from typing import Final

import trio

from raftd.core.messages import Entry
from raftd.kv.applied import Applied
from raftd.kv.auth.commands import SET_TOKEN_KEY, encode_change
from raftd.kv.auth.policy import POLICY_VERSION, ROOT, Policy
from raftd.kv.auth.token_renewals import digest_of, encode_renewals
from raftd.kv.schema.log_entry import Kind
from raftd.node.node import Node
from raftd.services.auth.tokens import KEY_BYTES, Lifetime
from raftd.services.unary import Unary
from raftd.shared.budgets import OPERATIONS
from raftd.shared.errors import Status
from raftd.shared.limits import HOUSEKEEPING_S, INTERVAL_S

TOKENS_PER_RENEWAL: Final = 512
"""Tokens that one command renews: about 10 ms to apply."""
REMEMBERED_RENEWALS_MAX: Final = OPERATIONS
DUE_RENEWALS_MAX: Final = OPERATIONS
"""Further tokens are renewed at a later use."""


class TokenRenewals:
    """Batches token renewals into log commands. `run` must be running on every node."""

    def __init__(self, node: Node, unary: Unary, lifetime: Lifetime) -> None:
        self.lifetime = lifetime
        self._node = node
        self._unary = unary
        self._due_tokens: dict[str, None] = {}
        self._added = trio.Event()
        self._renewed_until_s: dict[bytes, int] = {}
        """With a short lifetime: the expiries by digest, earliest first."""
        node.follow(self._on_applied)

    def renewed_until_s(self, token: str, stored_s: int) -> int:
        """Return a token's expiry after its last renewal. `stored_s` is the expiry that the tables record."""
        return self._renewed_until_s.get(digest_of(token), 0) if self.lifetime.is_short else stored_s

    def _on_applied(self, entry: Entry, applied: Applied) -> None:
        if not self.lifetime.is_short:
            return
        for digest in applied.renewed_tokens:
            self._renewed_until_s.pop(digest, None)
            self._renewed_until_s[digest] = self.lifetime.expiry_s(applied.cluster_time_ms)
            if len(self._renewed_until_s) > REMEMBERED_RENEWALS_MAX:
                del self._renewed_until_s[next(iter(self._renewed_until_s))]

    def expiry_s(self) -> int:
        """Return when a token that is issued or used now expires."""
        return self.lifetime.expiry_s(self._node.tables.cluster_time_ms)

    def add(self, token: str) -> None:
        """Renew a valid token in the background, as soon as there is a leader."""
        if len(self._due_tokens) < DUE_RENEWALS_MAX:
            self._due_tokens[token] = None
            self._added.set()

    async def prepare(self, policy: Policy, deadline: float) -> None:
        """Upgrade the policy's format if it has users, and create a signing key if authentication is enabled.
        Raises Status."""
        if policy.users and policy.version < POLICY_VERSION:
            await self._write(Kind.RENEW_TOKENS, b"", deadline)
        if policy.enabled and not policy.token_key:
            await self._write(
                Kind.AUTH, encode_change(SET_TOKEN_KEY, secrets.token_bytes(KEY_BYTES)), deadline
            )

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._renew)
            nursery.start_soon(self._keep_cluster_time_current)

    async def _renew(self) -> None:
        while True:
            await self._added.wait()
            self._added = trio.Event()
            while self._due_tokens:
                await self._node.reserve.wait_for_space()
                if not await self._renew_next():
                    await trio.sleep(INTERVAL_S)

    async def _renew_next(self) -> bool:
        tokens = list(islice(self._due_tokens, TOKENS_PER_RENEWAL))
        period = self.expiry_s()
        try:
            await self._write(Kind.RENEW_TOKENS, encode_renewals(tokens), math.inf)
        except Status:
            return False
        # If a new period has begun during the write, some of the tokens may need another renewal, so all stay
        # due.
        if period == self.expiry_s():
            for token in tokens:
                del self._due_tokens[token]
        return True

    async def _keep_cluster_time_current(self) -> None:
        """Keep the cluster time current. Members check expiry against the time of their last entry, so even
        an idle leader writes an entry in each period. Otherwise the next write would expire tokens that were
        just issued or used."""
        node = self._node
        while True:
            changed = node.soft_state_changed
            if node.is_settled and node.policy.users:
                with suppress(Status):  # retried below
                    await self.prepare(node.policy, math.inf)
                    is_stale = self.lifetime.expiry_s(node.cluster_time_ms()) > self.expiry_s()
                    if is_stale and node.policy.enabled:
                        await self._write(Kind.RENEW_TOKENS, b"", math.inf)
            is_settling = node.is_leader and not node.is_settled
            pause_s = INTERVAL_S if is_settling else min(HOUSEKEEPING_S, self.lifetime.period_s)
            with trio.move_on_after(pause_s):
                await changed.wait()

    async def _write(self, kind: Kind, request: bytes, deadline: float) -> None:
        await self._unary.write(kind, request, deadline, ROOT)
