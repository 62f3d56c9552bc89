"""Tells which kinds of log entries all members can read, as during a rolling upgrade."""

from collections.abc import Callable

from raftd.kv.auth.policy import POLICY_VERSION, Policy
from raftd.kv.schema.log_entry import (
    CHECKPOINTS_FORMAT,
    PRUNING_FORMAT,
    RENEWALS_FORMAT,
    TOKEN_KEYS_FORMAT,
    USERS_FORMAT,
)


class Formats:
    """`policy` returns the node's current one, and `payload_format` the newest format that all members have
    reported."""

    def __init__(self, policy: Callable[[], Policy], payload_format: Callable[[], int]) -> None:
        self._policy = policy
        self._payload_format = payload_format

    @property
    def knows_users(self) -> bool:
        """True if all members can read log entries that carry users. If users exist, the log already has such
        entries, so a member that is down does not block them."""
        return self._policy().revision > 1 or self._payload_format() >= USERS_FORMAT

    @property
    def knows_renewals(self) -> bool:
        """True if all members can read commands of kind RENEW_TOKENS, or the log has one already."""
        return self._policy().version >= POLICY_VERSION or self._payload_format() >= RENEWALS_FORMAT

    @property
    def knows_token_keys(self) -> bool:
        """True if all members can read users that name a token key."""
        return self._policy().version >= POLICY_VERSION and self._payload_format() >= TOKEN_KEYS_FORMAT

    @property
    def knows_checkpoints(self) -> bool:
        """True if all members can read commands of kind LEASE_CHECKPOINT."""
        return self._payload_format() >= CHECKPOINTS_FORMAT

    @property
    def knows_pruning(self) -> bool:
        """True if all members can read commands of kind ENABLE_PRUNING."""
        return self._payload_format() >= PRUNING_FORMAT
