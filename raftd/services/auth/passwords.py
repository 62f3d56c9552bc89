"""Hashes and verifies passwords with bcrypt, as etcd does, in worker threads.

A check takes about 60 ms of CPU, so checks are queued fairly: round robin among hosts, and among the user
names of one host. A host that sends many wrong passwords thus delays other logins by only one check. The
reply to a wrong password is delayed by a second.

Go's client authenticates for every stream that it opens, so correct passwords are cached and skip bcrypt.
"""

import hmac
import re
import secrets
from base64 import b64decode, b64encode
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import bcrypt
import trio

from raftd.kv.auth.policy import PASSWORD_BYTES_MAX
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.tasks.clock import current_time

HASH_ROUNDS: Final = 10
"""etcd's default cost: the logarithm of the number of rounds."""
CONCURRENT_CHECKS: Final = 2
CHECK_S: Final = 0.06
"""About how long one check takes."""
WAITING_PER_QUEUE: Final = 4096
VERIFIED_CACHED: Final = 16_384
PAUSE_AFTER_FAILURE_S: Final = 1.0

_DUMMY_HASH: Final = bcrypt.gensalt(HASH_ROUNDS) + b"." * 31
"""Checked in place of a missing user's hash, so that timing does not reveal which users exist."""


UNUSABLE_HASH: Final = b64encode(b"!").decode()
"""A hash that no password matches. A user with this hash can be given a password later, unlike a user who was
added without a password."""
_HASH: Final = re.compile(rb"\$2[aby]\$(0[4-9]|1[0-6])\$[./A-Za-z0-9]{53}")
"""A check at cost 16 takes 4 s, and each increment doubles that."""


class Caller(NamedTuple):
    host: str
    connection: str


@dataclass
class _Queue:
    lock: trio.Lock = field(default_factory=trio.Lock)
    waiting: int = 0


class Passwords:
    """Hashes and checks passwords for one node, with the queues and the cache that are described above."""

    def __init__(self) -> None:
        self._limiter = trio.CapacityLimiter(CONCURRENT_CHECKS)
        self._queues: dict[tuple[str, ...], _Queue] = {}
        self._secret = secrets.token_bytes()
        self._verified: dict[bytes, bytes] = {}
        """For each bcrypt hash, an HMAC of the password that matched it."""

    async def hashed(self, password: str) -> str:
        """Hash a password, in the Base64 form used in etcd's requests. Raises Status."""
        data = password.encode()
        if len(data) > PASSWORD_BYTES_MAX:
            text = (
                f"raftd: a password can be at most {PASSWORD_BYTES_MAX} bytes long, but this one is "
                f"{len(data)}"
            )
            raise Status(errors.INVALID_ARGUMENT, text)
        hashed_password = await trio.to_thread.run_sync(
            lambda: bcrypt.hashpw(data, bcrypt.gensalt(HASH_ROUNDS)), limiter=self._limiter
        )
        return b64encode(hashed_password).decode()

    async def check(self, caller: Caller, name: str, password: str, hashed: bytes) -> bool:
        """Return True if the password is correct. `hashed` is empty if the user does not exist or has no
        password. Raises Status if too many checks are queued."""
        async with self._turn("connection", caller.connection):
            async with self._turn("name", caller.host, name):
                is_correct = await self._verify(caller.host, password.encode(), hashed)
            if not is_correct:
                await trio.sleep(PAUSE_AFTER_FAILURE_S)
        return is_correct

    async def _verify(self, host: str, password: bytes, hashed: bytes) -> bool:
        digest = hmac.digest(self._secret, hashed + password, "sha256")
        if hmac.compare_digest(self._verified.get(hashed, b""), digest):
            return True
        missed_at = current_time()
        try:
            async with self._turn("host", host):
                if not await trio.to_thread.run_sync(matches, password, hashed, limiter=self._limiter):
                    return False
        except trio.Cancelled:
            # Timing reveals a cache miss, so disconnecting early must not allow the next guess any sooner.
            with trio.CancelScope(shield=True):
                await trio.sleep_until(missed_at + CHECK_S)
            raise
        if len(self._verified) >= VERIFIED_CACHED:
            self._verified.clear()
        self._verified[hashed] = digest
        return True

    @asynccontextmanager
    async def _turn(self, *key: str) -> AsyncIterator[None]:
        """Wait for a turn in the queue named `key`, and keep the turn for the block. Raises Status if the
        queue is full."""
        queue = self._queues.setdefault(key, _Queue())
        if queue.waiting >= WAITING_PER_QUEUE:
            raise errors.TOO_MANY_REQUESTS.status()
        queue.waiting += 1
        try:
            async with queue.lock:
                yield
        finally:
            queue.waiting -= 1
            if not queue.waiting:
                del self._queues[key]


def check_hash(encoded: str) -> None:
    """Raise Status unless a request's `hashedPassword` is a usable hash."""
    with suppress(ValueError):
        if _HASH.fullmatch(b64decode(encoded, validate=True)):
            return
    text = "raftd: hashedPassword must be a bcrypt hash of cost 4 to 16, encoded in Base64"
    raise Status(errors.INVALID_ARGUMENT, text)


def matches(password: bytes, hashed: bytes) -> bool:
    if len(password) > PASSWORD_BYTES_MAX:
        return False
    try:
        return bcrypt.checkpw(password, hashed or _DUMMY_HASH) and bool(hashed)
    except ValueError:  # not a valid bcrypt hash
        return False
