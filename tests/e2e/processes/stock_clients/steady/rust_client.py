"""A steady client on Rust's etcd-client, through its Python binding; test_failovers.py describes its
arguments and its output. The library leaves it to the program to watch again."""

import asyncio
import sys

from etcd_client import Client, EtcdLockOption
from loops import TTL_S, keep_going


async def main(endpoints, key):
    urls = [f"http://{endpoint}" for endpoint in endpoints.split(",")]
    async with Client(urls).with_lock(EtcdLockOption(key + b"/lock", ttl=TTL_S)) as client:
        # The binding does not reveal the lock's lease, but the key ends with it.
        (held,) = await client.keys_prefix(key + b"/lock/")
        lease = int(bytes(held).rpartition(b"/")[2], 16)

        async def values():
            async for event in client.watch(key):
                yield bytes(event.value)

        await keep_going(client, key, lambda: client.lease_keep_alive(lease), values)


asyncio.run(main(sys.argv[1], sys.argv[2].encode()))
