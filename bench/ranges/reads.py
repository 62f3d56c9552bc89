"""Reads of many keys: counts, pages, lists, the newest key, and a hash.

Each function checks the reply, and returns its latency in seconds.
"""

from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

from bench.config import RANGES_CHECKED_BYTES, RANGES_LOAD_PUTS, RANGES_PAGE_KEYS
from bench.generator.keys import KEY_PREFIX, key_at
from bench.ranges.database import END, Answer, Database, WrongAnswer
from clientctl.connection.link import KV, MAINTENANCE
from raftd.shared.pb.rpc_pb2 import HashKVRequest, RangeRequest, RangeResponse

Read = Callable[[Database], Awaitable[float]]
"""A read benchmark. May raise Status or WrongAnswer."""


async def count(database: Database) -> float:
    answer = await _range(database, count_only=True)
    found = RangeResponse.FromString(answer.reply).count
    if found != database.keys:
        raise WrongAnswer(f"{found:,} keys were counted where there are {database.keys:,}")
    return answer.seconds


async def first_page(database: Database) -> float:
    answer = await _range(database, limit=RANGES_PAGE_KEYS)
    return _checked(answer, min(RANGES_PAGE_KEYS, database.keys))


async def middle_page(database: Database) -> float:
    middle = database.keys // 2
    answer = await _range(database, key=key_at(middle), limit=RANGES_PAGE_KEYS)
    return _checked(answer, min(RANGES_PAGE_KEYS, database.keys - middle))


async def next_page(database: Database) -> float:
    """Read the second page at the revision of the first, after some of its keys have been overwritten."""
    first = RangeResponse.FromString((await _range(database, limit=RANGES_PAGE_KEYS)).reply)
    following = len(first.kvs)
    changed = range(following, min(following + RANGES_LOAD_PUTS, database.keys))
    await database.call(KV["Txn"], database.puts(changed or range(1)))
    answer = await _range(
        database, key=first.kvs[-1].key + b"\0", limit=RANGES_PAGE_KEYS, revision=first.header.revision
    )
    if any(pair.mod_revision > first.header.revision for pair in _pairs(answer)):
        raise WrongAnswer(f"a page at revision {first.header.revision} has later keys")
    return _checked(answer, min(RANGES_PAGE_KEYS, database.keys - following))


async def keys_only(database: Database) -> float:
    return _checked(await _range(database, keys_only=True), database.keys)


async def keys_and_values(database: Database) -> float:
    return _checked(await _range(database), database.keys)


async def newest(database: Database) -> float:
    answer = await _range(database, sort_target=RangeRequest.MOD, sort_order=RangeRequest.DESCEND, limit=1)
    return _checked(answer, 1)


async def hash_kv(database: Database) -> float:
    return (await database.timed(MAINTENANCE["HashKV"], HashKVRequest())).seconds


READS: Final[Mapping[str, tuple[str, Read]]] = {
    "count": ("count a prefix", count),
    "first-page": (f"first page of {RANGES_PAGE_KEYS:,}", first_page),
    "middle-page": (f"page of {RANGES_PAGE_KEYS:,} from the middle", middle_page),
    "next-page": ("next page at its revision, after puts", next_page),
    "keys-only": ("all keys without values", keys_only),
    "keys-and-values": ("all keys with values", keys_and_values),
    "newest": ("newest key, by MOD descending", newest),
    "hash": ("HashKV of one node", hash_kv),
}
"""Each read's title in tables and its function, by command line name."""


async def _range(database: Database, key: bytes = KEY_PREFIX, **fields: Any) -> Answer:
    return await database.timed(KV["Range"], RangeRequest(key=key, range_end=END, **fields))


def _pairs(answer: Answer) -> Any:
    return RangeResponse.FromString(answer.reply).kvs


def _checked(answer: Answer, expected: int) -> float:
    """Check that a reply has `expected` keys, and return its latency. Replies too large to parse are not
    checked."""
    if len(answer.reply) <= RANGES_CHECKED_BYTES and (found := len(_pairs(answer))) != expected:
        raise WrongAnswer(f"a reply has {found:,} keys instead of {expected:,}")
    return answer.seconds
