"""Puts with grpclib, all on one connection, and watches the puts."""

import asyncio
import ssl
import sys

from grpclib.client import Channel, StreamStreamMethod, UnaryUnaryMethod

from raftd.shared.pb import rpc_pb2 as rpc


async def main(address, ca, certificate, key):
    context = ssl.create_default_context(cafile=ca)
    context.load_cert_chain(certificate, key)
    context.set_alpn_protocols(["h2"])
    host, _, port = address.rpartition(":")
    async with Channel(host, int(port), ssl=context) as channel:
        put = UnaryUnaryMethod(channel, "/etcdserverpb.KV/Put", rpc.PutRequest, rpc.PutResponse)
        watch = StreamStreamMethod(channel, "/etcdserverpb.Watch/Watch", rpc.WatchRequest, rpc.WatchResponse)
        async with watch.open() as events:
            await events.send_message(rpc.WatchRequest(create_request={"key": b"grpclib"}))
            await events.recv_message()
            connections, seen = set(), 0
            for number in range(200):
                value = bytes(300_000 if number % 20 == 19 else number)
                await put(
                    rpc.PutRequest(key=b"grpclib", value=value), timeout=300, metadata={"n": str(number)}
                )
                seen += (await events.recv_message()).events[0].kv.value == value
                connections.add(await channel.__connect__())
            await events.cancel()
    print(seen, "events on", len(connections), "connection")


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
