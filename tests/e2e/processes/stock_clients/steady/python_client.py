"""A steady client on PyPI's aetcd, which uses grpcio; test_failovers.py describes its arguments and its
output. The library takes one endpoint, and leaves it to the program to watch again."""

import asyncio
import sys

import aetcd
from loops import TTL_S, keep_going


async def main(endpoints, key):
    host, port = endpoints.split(",")[0].split(":")
    options = {"grpc.max_reconnect_backoff_ms": 200, "grpc.enable_http_proxy": 0}
    async with aetcd.Client(host, int(port), options=options) as client:
        lock = client.lock(key + b"/lock/python", ttl=TTL_S)
        await lock.acquire(timeout=None)

        async def values():
            async for event in await client.watch(key):
                yield event.kv.value

        await keep_going(client, key, lock.refresh, values)


asyncio.run(main(sys.argv[1], sys.argv[2].encode()))
