"""Fills a stream with watches."""

from raftd.shared.pb import rpc_pb2 as rpc


async def watches(stream, count):
    """Create watches, and return the reason for each refusal, or ""."""
    creates = [rpc.WatchCreateRequest(key=b"/%d/%d" % (count, number)) for number in range(count)]
    await stream.send_all([rpc.WatchRequest(create_request=create) for create in creates])
    reasons = []
    while len(reasons) < count:
        reasons += [response.cancel_reason for response in await stream.receive_all()]
    return reasons
