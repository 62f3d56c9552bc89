"""grpcio on the other side: its clients call our server, and our client calls its servers."""

from collections.abc import Iterator
from concurrent import futures
from functools import partial

import grpc
import pytest
import trio

from raftd.shared.errors import INTERNAL, UNAVAILABLE, UNIMPLEMENTED, Status
from raftd.shared.outcomes import Outcome
from raftd.shared.pb import peer_pb2, rpc_pb2
from raftd.shared.transport.client.channel import connect
from raftd.shared.transport.options import RECEIVE_BYTES
from tests.support.waiting import BOUND_S
from tests.unit.shared.service import (
    BIDIRECTIONAL,
    CLIENT_STREAM,
    REFUSAL,
    SERVER_STREAM,
    UNARY,
    batch,
    call,
    counted,
    hosting,
)

PUT = "/etcdserverpb.KV/Put"


def path(method) -> str:
    return f"/{method.containing_service.full_name}/{method.name}"


def method_of(channel: grpc.Channel, method):
    """The stub's function, as generated code makes it."""
    module = peer_pb2 if method.input_type.file.package == "raftd.peer" else rpc_pb2
    sides = (
        "stream" if streams else "unary" for streams in (method.client_streaming, method.server_streaming)
    )
    return getattr(channel, "_".join(sides))(
        path(method),
        request_serializer=getattr(module, method.input_type.name).SerializeToString,
        response_deserializer=getattr(module, method.output_type.name).FromString,
    )


async def with_stock_client(ask, **options):
    """Run `ask(channel)` on a thread, against a server of ours."""

    def run(address):
        with grpc.insecure_channel(address, **options) as channel:
            return ask(channel)

    async with hosting() as host:
        result = await trio.to_thread.run_sync(run, host.address)
        assert host.failures == []
        return host, result


async def test_every_kind_of_call():
    def ask(channel):
        put = method_of(channel, UNARY)(rpc_pb2.PutRequest(key=b"do", value=b"v"), timeout=BOUND_S)
        counts = list(method_of(channel, SERVER_STREAM)(rpc_pb2.RangeRequest(key=b"do", limit=3)))
        gathered = method_of(channel, CLIENT_STREAM)(iter([batch(b"do")] * 3))
        echoed = list(method_of(channel, BIDIRECTIONAL)(iter([batch(b"a"), batch(b"b")])))
        return put.prev_kv.value, counts, gathered.offset, echoed

    _, result = await with_stock_client(ask)
    assert result == (b"v", [counted(n) for n in range(3)], 3, [batch(b"a"), batch(b"b")])


async def test_compressed_and_large_requests():
    value = b"x" * (RECEIVE_BYTES - 1000)

    def ask(channel):
        reply = method_of(channel, UNARY)(rpc_pb2.PutRequest(key=b"do", value=value), timeout=BOUND_S)
        with pytest.raises(grpc.RpcError) as refused:
            method_of(channel, UNARY)(rpc_pb2.PutRequest(value=value + bytes(2000)), timeout=BOUND_S)
        return reply.prev_kv.value == value, refused.value.code(), refused.value.details()

    options = [("grpc.max_receive_message_length", -1)]
    for compression in (None, grpc.Compression.Gzip, grpc.Compression.Deflate):
        _, (is_same, code, text) = await with_stock_client(ask, options=options, compression=compression)
        assert is_same
        assert code is grpc.StatusCode.RESOURCE_EXHAUSTED
        assert "larger than max" in text


async def test_status_trailers_and_metadata():
    def ask(channel):
        with pytest.raises(grpc.RpcError) as refused:
            method_of(channel, UNARY)(
                rpc_pb2.PutRequest(key=b"refuse"), metadata=[("say", "hello"), ("b-bin", b"\0\xff")]
            )
        error = refused.value
        return error.code().value[0], error.details(), dict(error.trailing_metadata())

    host, (code, text, trailers) = await with_stock_client(ask)
    assert (code, text) == REFUSAL
    assert trailers == {"outcome": "not-done"}
    assert host.calls[0].metadata["say"] == "hello"


async def test_a_deadline_and_a_client_that_leaves():
    def ask(address):
        with grpc.insecure_channel(address) as channel:
            put = method_of(channel, UNARY)
            put(rpc_pb2.PutRequest(key=b"k"), timeout=BOUND_S)  # the time to connect does not count
            with pytest.raises(grpc.RpcError) as late:
                put(rpc_pb2.PutRequest(key=b"hang"), timeout=1.0)
            stream = method_of(channel, BIDIRECTIONAL)(iter([batch(b"do")]))
            next(stream)
            stream.cancel()
            return late.value.code()

    async with hosting() as host:
        code = await trio.to_thread.run_sync(ask, host.address)
        with trio.fail_after(BOUND_S):
            await host.cancelled.wait()  # by the deadline: the server has not stopped yet
        assert host.failures == []
    assert code is grpc.StatusCode.DEADLINE_EXCEEDED


async def test_a_method_that_is_not_there():
    def ask(channel):
        with pytest.raises(grpc.RpcError) as refused:
            channel.unary_unary("/no.Service/Method")(b"", timeout=BOUND_S)
        return refused.value.code()

    _, code = await with_stock_client(ask)
    assert code is grpc.StatusCode.UNIMPLEMENTED


class Stock(grpc.GenericRpcHandler):
    """A server's handlers: they echo, refuse or hang, as the request says."""

    def service(self, details):
        if details.method == path(UNARY):
            return grpc.unary_unary_rpc_method_handler(self.put)
        if details.method == path(BIDIRECTIONAL):
            return grpc.stream_stream_rpc_method_handler(self.control)
        return None

    def put(self, request, context):
        asked = rpc_pb2.PutRequest.FromString(request)
        if asked.key == b"refuse":
            context.set_trailing_metadata((("outcome", "not-done"),))
            context.abort(grpc.StatusCode.NOT_FOUND, "gibt es nicht – 100 %")
        reply = rpc_pb2.PutResponse()
        reply.prev_kv.value = asked.value
        return reply.SerializeToString()

    def control(self, requests, context):
        yield from requests


@pytest.fixture(params=[None, grpc.Compression.Gzip], ids=["plain", "gzip"])
def stock_server(request) -> Iterator[str]:
    server = grpc.server(
        futures.ThreadPoolExecutor(4),
        [Stock()],
        options=[("grpc.max_receive_message_length", -1)],
        compression=request.param,
    )
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    yield f"127.0.0.1:{port}"
    server.stop(None).wait()


async def test_our_client_at_a_stock_server(stock_server):
    with trio.fail_after(BOUND_S):
        async with connect(stock_server, isolated=True) as channel:
            value = b"x" * 3_000_000
            ask = partial(channel.unary, UNARY)
            assert (await ask(rpc_pb2.PutRequest(value=value))).prev_kv.value == value
            with pytest.raises(Status) as refused:
                await ask(rpc_pb2.PutRequest(key=b"refuse"))
            assert (refused.value.text, refused.value.known_outcome) == (
                "gibt es nicht – 100 %",
                Outcome.NOT_DONE,
            )
            messages = [batch(b"x" * size) for size in (0, 1, 70_000, 2_000_000, 3)]
            async with channel.stream(BIDIRECTIONAL) as stream:
                for message in messages:
                    await stream.send(message)
                stream.close_sending()
                got = []
                while len(got) < len(messages):
                    got += await stream.receive_all()
                assert got == messages
            with pytest.raises(Status) as refused:
                await call(channel, SERVER_STREAM, b"do")
            assert refused.value.code == UNIMPLEMENTED


async def test_a_server_that_does_not_speak_grpc():
    """It is named, and nobody waits for it."""

    async def answer(stream):
        await stream.receive_some()
        await stream.send_all(b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n")

    with trio.fail_after(BOUND_S):
        async with trio.open_nursery() as nursery:
            serve = partial(trio.serve_tcp, answer, 0, host="127.0.0.1")
            [listener] = await nursery.start(serve)
            port = listener.socket.getsockname()[1]
            async with connect(f"127.0.0.1:{port}", isolated=True) as channel:
                with pytest.raises(Status) as failure:
                    await call(channel, UNARY, b"do")
                assert failure.value.code in (UNAVAILABLE, INTERNAL)
                assert failure.value.known_outcome == Outcome.NOT_DONE
            nursery.cancel_scope.cancel()
