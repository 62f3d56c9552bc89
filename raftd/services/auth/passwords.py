"""Hashes and checks passwords, by bcrypt as etcd does, off the Trio thread.

A check takes some 60 ms of a core, so checks queue, and the queues are fair: hosts take turns, and so do the
user names within a host. A host that sends many wrong passwords thus delays another sign-in by one check. A
connection that was wrong waits a second for its answer.

Go's client signs in for each stream that it opens, so a password that was right skips bcrypt the next time.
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

from raftd.shared import errors
from raftd.shared.errors import Status

HASH_ROUNDS: Final = 10
"""etcd's default, as the logarithm of the number of rounds."""
PASSWORD_BYTES_MAX: Final = 72
"""bcrypt looks at no more."""
CHECKS_AT_ONCE: Final = 2
CHECK_S: Final = 0.06
WAITING_PER_QUEUE: Final = 4096
VERIFIED_CACHED: Final = 16_384
PAUSE_AFTER_FAILURE_S: Final = 1.0

_NOBODY: Final = bcrypt.hashpw(b"", bcrypt.gensalt(HASH_ROUNDS))
"""Checked instead of a user who does not exist, so that the time does not tell."""


UNUSABLE_HASH: Final = b64encode(b"!").decode()
"""No password matches it. Unlike a user who was added without a password, this one can be given another."""
_HASH: Final = re.compile(rb"\$2[aby]\$(0[4-9]|1[0-6])\$[./A-Za-z0-9]{53}")
"""A check at cost 16 takes 4 s, and each further step doubles that."""


class Caller(NamedTuple):
    host: str
    connection: str


@dataclass
class _Queue:
    lock: trio.Lock = field(default_factory=trio.Lock)
    waiting: int = 0


class Passwords:
    def __init__(self) -> None:
        self._limiter = trio.CapacityLimiter(CHECKS_AT_ONCE)
        self._queues: dict[tuple[str, ...], _Queue] = {}
        self._secret = secrets.token_bytes()
        self._verified: dict[bytes, bytes] = {}
        """By bcrypt hash: an HMAC of the password that matched it."""

    async def hashed(self, password: str) -> str:
        """Return the hash in the form of etcd's requests. Raises Status."""
        data = password.encode()
        if len(data) > PASSWORD_BYTES_MAX:
            text = f"raftd: a password has at most {PASSWORD_BYTES_MAX} bytes, this one has {len(data)}"
            raise Status(errors.INVALID_ARGUMENT, text)
        made = await trio.to_thread.run_sync(
            lambda: bcrypt.hashpw(data, bcrypt.gensalt(HASH_ROUNDS)), limiter=self._limiter
        )
        return b64encode(made).decode()

    async def check(self, caller: Caller, name: str, password: str, hashed: bytes) -> bool:
        """Return True if the password is right. `hashed` is empty if there is no such user, or none with a
        password. Raises Status if too many checks are waiting."""
        async with self._turn("connection", caller.connection):
            async with self._turn("name", caller.host, name):
                is_right = await self._verify(caller.host, password.encode(), hashed)
            if not is_right:
                await trio.sleep(PAUSE_AFTER_FAILURE_S)
        return is_right

    async def _verify(self, host: str, password: bytes, hashed: bytes) -> bool:
        digest = hmac.digest(self._secret, hashed + password, "sha256")
        if hmac.compare_digest(self._verified.get(hashed, b""), digest):
            return True
        missed_at = trio.current_time()
        try:
            async with self._turn("host", host):
                if not await trio.to_thread.run_sync(_is_right, password, hashed, limiter=self._limiter):
                    return False
        except trio.Cancelled:
            # A cache miss shows in the timing, so hanging up on it must not allow the next guess any sooner.
            with trio.CancelScope(shield=True):
                await trio.sleep_until(missed_at + CHECK_S)
            raise
        if len(self._verified) >= VERIFIED_CACHED:
            self._verified.clear()
        self._verified[hashed] = digest
        return True

    @asynccontextmanager
    async def _turn(self, *key: str) -> AsyncIterator[None]:
        queue = self._queues.setdefault(key, _Queue())
        if queue.waiting >= WAITING_PER_QUEUE:
            raise Status(*errors.TOO_MANY_REQUESTS)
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


def _is_right(password: bytes, hashed: bytes) -> bool:
    if len(password) > PASSWORD_BYTES_MAX:
        return False
    try:
        return bcrypt.checkpw(password, hashed or _NOBODY) and bool(hashed)
    except ValueError:  # not a hash that bcrypt knows
        return False
