"""The random requests of one client. All clients contend for the same few keys."""

from itertools import count
from random import Random

from google.protobuf.message import Message

from clientctl.requests import txn_request
from raftd.shared.pb import rpc_pb2 as rpc

KEYS = tuple(b"k%d" % number for number in range(8))
LEASED_KEYS = tuple(b"l%d" % number for number in range(24))
"""These are seldom overwritten, so that they live to see the end of their lease."""
ALL_KEYS = {"key": b"k", "range_end": b"m"}
LARGE_VALUE_BYTES, LARGE_VALUE_CHANCE = 6000, 0.05
TTLS_S = (2, 3, 8)
PAST_REVISIONS_MAX = 50
LEASE_STEPS = {"put": 4, "renew": 4, "revoke": 1, "abandon": 1}


class Requests:
    def __init__(self, client: str, random: Random) -> None:
        self._client, self._random = client, random
        self._numbers = count(1)
        self._revision = 1
        self._seen: dict[bytes, int] = {}
        self._lease = 0

    def plain(self) -> Message:
        """Return a put or a get without options."""
        return self._random.choice([self._put, self._get])()

    def any(self) -> Message:
        weights = {self._put: 4, self._get: 5, self._list: 2, self._swap: 4, self._delete: 1, self._leased: 4}
        (make,) = self._random.choices(list(weights), list(weights.values()))
        return make()

    def learn(self, response: Message) -> None:
        self._revision = response.header.revision
        self._seen |= {pair.key: pair.mod_revision for pair in getattr(response, "kvs", ())}
        if isinstance(response, rpc.LeaseGrantResponse | rpc.LeaseKeepAliveResponse):
            self._lease = response.ID if response.TTL > 0 else 0

    def _put(self, key: bytes = b"", **options: int) -> rpc.PutRequest:
        size = LARGE_VALUE_BYTES if self._random.random() < LARGE_VALUE_CHANCE else 0
        value = f"{self._client}-{next(self._numbers)}".ljust(size, ".").encode()
        return rpc.PutRequest(key=key or self._random.choice(KEYS), value=value, **options)

    def _get(self) -> rpc.RangeRequest:
        return rpc.RangeRequest(key=self._random.choice(KEYS))

    def _list(self) -> rpc.RangeRequest:
        past = max(1, self._revision - self._random.randrange(PAST_REVISIONS_MAX))
        options = [{}, {}, {"limit": 3}, {"count_only": True}, {"serializable": True}, {"revision": past}]
        return rpc.RangeRequest(**ALL_KEYS, **self._random.choice(options))

    def _delete(self) -> rpc.DeleteRangeRequest:
        first, end = sorted(self._random.sample(KEYS, 2))
        return rpc.DeleteRangeRequest(key=first, range_end=self._random.choice([b"", end]), prev_kv=True)

    def _swap(self) -> rpc.TxnRequest:
        key, other = self._random.sample(KEYS, 2)
        relation = self._random.choice([rpc.Compare.EQUAL, rpc.Compare.GREATER])
        seen = self._seen.get(key, 0)
        compare = rpc.Compare(key=key, target=rpc.Compare.MOD, result=relation, mod_revision=seen)
        more = [
            self._put(other),
            rpc.DeleteRangeRequest(key=other),
            self._get(),
            rpc.RangeRequest(**ALL_KEYS),
        ]
        success = [self._put(key, prev_kv=True), self._random.choice(more)]
        return txn_request([compare], success, [rpc.RangeRequest(key=key)])

    def _leased(self) -> Message:
        (step,) = self._random.choices(list(LEASE_STEPS), list(LEASE_STEPS.values()))
        if not self._lease or step == "abandon":
            return rpc.LeaseGrantRequest(TTL=self._random.choice(TTLS_S))
        if step == "put":
            return self._put(self._random.choice(LEASED_KEYS), lease=self._lease)
        return (rpc.LeaseKeepAliveRequest if step == "renew" else rpc.LeaseRevokeRequest)(ID=self._lease)
