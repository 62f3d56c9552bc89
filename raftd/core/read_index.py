"""ReadIndex (thesis §6.4): linearizable reads without a log entry, on the leader and on followers.

A read is safe at index i if i was the leader's commit index at some time after the read arrived, and the
leader was still the leader at some later time. A round of heartbeats proves the latter. **A read may only
join a round that starts after the read arrived**, at the leader as well as at a follower: a round in flight
may have taken its index before a write that the client has already seen acknowledged.

Neither class sends anything; `Leader` and `Follower` do.
"""

from bisect import bisect_left
from collections import deque
from dataclasses import dataclass

from raftd.core.messages import ReadIndex


@dataclass(frozen=True, slots=True)
class ReadRequest:
    """`follower` is None for a read of this node; `token` is the node's token or the follower's nonce."""

    follower: int | None
    token: int
    arrival_tick: int


@dataclass(slots=True)
class _Round:
    number: int
    index: int
    requests: list[ReadRequest]


class ReadRounds:
    """The leader's side. Round numbers increase within a term, and no node leads a term twice. So (term,
    round) is unique, and a late reply cannot confirm a newer read."""

    __slots__ = ("_max_pending", "_max_rounds", "_pending", "_running", "last_round", "waiting")

    def __init__(self, max_pending: int, max_rounds: int) -> None:
        self._max_pending = max_pending
        self._max_rounds = max_rounds
        self._pending = 0
        self.waiting: list[ReadRequest] = []
        self._running: deque[_Round] = deque()
        self.last_round = 0

    @property
    def is_running(self) -> bool:
        return bool(self._running)

    def add(self, request: ReadRequest) -> bool:
        """Queue a read. Return False if too many are pending."""
        if self._pending >= self._max_pending:
            return False
        self._pending += 1
        self.waiting.append(request)
        return True

    def can_begin(self) -> bool:
        return bool(self.waiting) and len(self._running) < self._max_rounds

    def begin(self, commit_index: int | None) -> int:
        """Start a round and return its number. Waiting reads join it at `commit_index`, unless that is None
        because the leader cannot serve reads yet."""
        self.last_round += 1
        if commit_index is not None and self.can_begin():
            self._running.append(_Round(self.last_round, commit_index, self.waiting))
            self.waiting = []
        return self.last_round

    def confirm(self, number: int) -> list[tuple[ReadRequest, int]]:
        """A majority has answered round `number`, and so every earlier one. Return the reads that are safe
        now, each with its index."""
        safe = []
        while self._running and self._running[0].number <= number:
            read_round = self._running.popleft()
            self._pending -= len(read_round.requests)
            safe += [(request, read_round.index) for request in read_round.requests]
        return safe

    def expire(self, oldest_tick: int) -> list[ReadRequest]:
        """Remove and return the unconfirmed reads that arrived before `oldest_tick`; their callers have given
        up."""
        expired: list[ReadRequest] = []
        while self._running and self._running[0].requests[-1].arrival_tick < oldest_tick:
            expired += self._running.popleft().requests
        first_fresh = bisect_left(self.waiting, oldest_tick, key=lambda request: request.arrival_tick)
        expired += self.waiting[:first_fresh]
        del self.waiting[:first_fresh]
        self._pending -= len(expired)
        return expired

    def abandon(self) -> list[ReadRequest]:
        """Remove and return all pending reads."""
        requests = [request for read_round in self._running for request in read_round.requests] + self.waiting
        self._running.clear()
        self.waiting = []
        self._pending = 0
        return requests


@dataclass(slots=True)
class _ForwardedRound:
    """One ReadIndex request to the leader. Each retry adds a nonce, and a reply to any of them is valid."""

    tokens: list[int]
    nonces: list[int]
    retry_tick: int
    expiry_tick: int


class ForwardedReads:
    """The follower's side: waiting reads, and ReadIndex requests in flight.

    `first_nonce` is random, so that a node that restarts within a term does not accept a reply meant for its
    previous process.
    """

    __slots__ = (
        "_by_nonce",
        "_in_flight",
        "_max_pending",
        "_max_rounds",
        "_next_nonce",
        "_pending",
        "_waiting",
    )

    def __init__(self, max_pending: int, max_rounds: int, first_nonce: int) -> None:
        self._max_pending = max_pending
        self._max_rounds = max_rounds
        self._pending = 0
        self._next_nonce = first_nonce
        self._waiting: list[int] = []
        self._by_nonce: dict[int, _ForwardedRound] = {}
        """The requests in flight, by nonce."""
        self._in_flight: list[_ForwardedRound] = []

    def add(self, token: int) -> bool:
        """Queue a read. Return False if too many are pending."""
        if self._pending >= self._max_pending:
            return False
        self._pending += 1
        self._waiting.append(token)
        return True

    @property
    def is_idle(self) -> bool:
        return not self._pending

    def ask(self, term: int, now: int, retry_ticks: int, expiry_ticks: int) -> ReadIndex | None:
        """Return one request for all waiting reads, or None if there are none or too many requests are in
        flight."""
        if not self._waiting or len(self._in_flight) >= self._max_rounds:
            return None
        read_round = _ForwardedRound(self._waiting, [], now + retry_ticks, now + expiry_ticks)
        self._waiting = []
        self._in_flight.append(read_round)
        return ReadIndex(term, self._assign_nonce(read_round))

    def take_round(self, nonce: int) -> list[int]:
        """Complete the request with this nonce and return its tokens; empty if it is no longer in flight."""
        read_round = self._by_nonce.get(nonce)
        if read_round is None:
            return []
        for used_nonce in read_round.nonces:
            del self._by_nonce[used_nonce]
        self._in_flight.remove(read_round)
        self._pending -= len(read_round.tokens)
        return read_round.tokens

    def next_due_tick(self) -> int | None:
        return (
            min([min(read_round.retry_tick, read_round.expiry_tick) for read_round in self._in_flight])
            if self._in_flight
            else None
        )

    def expire(self, now: int) -> list[int]:
        """Remove the requests that have timed out, and return their tokens."""
        expired_nonces = [
            read_round.nonces[0] for read_round in self._in_flight if read_round.expiry_tick <= now
        ]
        return [token for nonce in expired_nonces for token in self.take_round(nonce)]

    def retry(self, term: int, now: int, retry_ticks: int) -> list[ReadIndex]:
        """Return the requests to resend, each with a new nonce. Earlier nonces stay valid: a reply may simply
        take longer than `retry_ticks`, and dropping it would starve the read forever."""
        retries = []
        for read_round in self._in_flight:
            if read_round.retry_tick <= now:
                read_round.retry_tick = now + retry_ticks
                retries.append(ReadIndex(term, self._assign_nonce(read_round)))
        return retries

    def abandon(self) -> list[int]:
        """Remove all pending reads and return their tokens."""
        tokens = [token for read_round in self._in_flight for token in read_round.tokens] + self._waiting
        self._by_nonce.clear()
        self._in_flight.clear()
        self._waiting = []
        self._pending = 0
        return tokens

    def _assign_nonce(self, read_round: _ForwardedRound) -> int:
        nonce = self._next_nonce
        self._next_nonce += 1
        self._by_nonce[nonce] = read_round
        read_round.nonces.append(nonce)
        return nonce
