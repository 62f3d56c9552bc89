"""What other people's clients do on a connection. Each function takes one that opens a TLS connection, and
returns True if the server has done what that client needs."""

import base64
import json
import ssl

import hpack

from raftd.shared.http2 import frames
from raftd.shared.pb.rpc_pb2 import PutRequest
from tests.unit.http2.wire import Frame, data, headers, message

PUT = {":method": "POST", ":scheme": "https", ":path": "/etcdserverpb.KV/Put", ":authority": "db"}
GRPC = {**PUT, "content-type": "application/grpc", "te": "trailers"}
JSON = {**PUT, ":path": "/v3/kv/put"}
BODY = json.dumps({"key": base64.b64encode(b"k").decode()}).encode()


class Http2:
    """A client that acknowledges the server's settings, and then ignores them."""

    def __init__(self, connect):
        self.socket = connect(protocol="h2")
        self._reader = self.socket.makefile("rb")
        self.encoder, self._decoder = hpack.Encoder(), hpack.Decoder()
        self.socket.sendall(frames.PREFACE + frames.settings({}))
        self.next(frames.SETTINGS)
        self.socket.sendall(frames.frame(frames.SETTINGS, frames.ACK, 0))

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._reader.close()

    def next(self, *kinds):
        """Return the next frame of these kinds, with headers decoded. Raises EOFError at the end."""
        while len(head := self._reader.read(9)) == 9:
            payload = self._reader.read(int.from_bytes(head[:3]))
            if head[3] == frames.HEADERS:
                payload = dict(self._decoder.decode(payload))
            if head[3] in kinds:
                return Frame(head[3], head[4], int.from_bytes(head[5:]), payload)
        raise EOFError

    def start(self, stream, fields):
        block, size = self.encoder.encode(fields), frames.FRAME_BYTES_MIN
        for at in range(0, len(block), size):
            flags = frames.END_HEADERS if at + size >= len(block) else 0
            kind = frames.CONTINUATION if at else frames.HEADERS
            self.socket.sendall(frames.frame(kind, flags, stream, block[at : at + size]))

    def put(self, stream, fields=GRPC, size=0):
        """Send whole frames only, each once the default window has room for it."""
        self.start(stream, fields)
        body, step = message(PutRequest(key=b"k", value=bytes(size)).SerializeToString()), 16384
        windows = dict.fromkeys((0, stream), frames.INITIAL_WINDOW)
        for at in range(0, len(body), step):
            while min(windows.values()) < step:
                update = self.next(frames.WINDOW_UPDATE)
                windows[update.stream] += update.number
            windows = {number: window - step for number, window in windows.items()}
            self.socket.sendall(data(body[at : at + step], stream, int(at + step >= len(body))))
        while True:
            ending = self.next(frames.HEADERS, frames.RST_STREAM, frames.GOAWAY)
            if ending.kind != frames.HEADERS or ending.flags & frames.END_STREAM:
                return ending.kind == frames.HEADERS and ending.payload.get("grpc-status") == "0"


def default_header_table(connect):
    with Http2(connect) as client:
        return all(client.put(stream, {**GRPC, f"x-{stream}": "y" * 900}) for stream in range(1, 21, 2))


def resized_header_table(connect):
    with Http2(connect) as client:
        for stream, size in enumerate((0, 4096, 4096, 100, 0, 0, 1000, 1000)):
            client.encoder.header_table_size = size
            if not client.put(2 * stream + 1):
                return False
        return True


def default_window(connect):
    with Http2(connect) as client:
        return client.put(1, size=1_200_000)


def large_headers(connect):
    with Http2(connect) as client:
        return client.put(1, {**GRPC, "x-large": "y" * 50_000})


def huge_headers(connect):
    with Http2(connect) as client:
        return client.put(1, {**GRPC, "x-large": "y" * 100_000})


def missing_header_table_entry(connect):
    with Http2(connect) as client:
        client.socket.sendall(headers(block=b"\xff\x10"))
        return client.next(frames.HEADERS, frames.GOAWAY).kind == frames.HEADERS


def goaway_before_closing(connect):
    with Http2(connect) as client:
        client.socket.sendall(frames.frame(frames.WINDOW_UPDATE, 0, 0, frames.number(frames.STREAM_MAX)))
        return bool(client.next(frames.GOAWAY))


def expect_continue_by_http2(connect):
    with Http2(connect) as client:
        client.start(1, {**JSON, "expect": "100-continue"})
        interim = client.next(frames.HEADERS).payload
        client.socket.sendall(data(BODY, 1, frames.END_STREAM))
        return (interim[":status"], client.next(frames.HEADERS).payload[":status"]) == ("100", "200")


def answer_to(connect, request, **options):
    """Return all that the server sends. Raises ssl.SSLEOFError unless close_notify follows."""
    with connect(**options) as connection, connection.makefile("rb") as reader:
        connection.sendall(request)
        return reader.read()


def post(connect, target=b"/v3/kv/put", **options):
    head = b"POST %b HTTP/1.1\r\nhost: db\r\nconnection: close\r\ncontent-length: %d\r\n\r\n"
    return answer_to(connect, head % (target, len(BODY)) + BODY, **options).startswith(b"HTTP/1.1 200")


def absolute_target(connect):
    return post(connect, b"https://db:2379/v3/kv/put?a=b")


def close_notify(connect):
    return b'"health":"true"' in answer_to(connect, b"GET /health HTTP/1.0\r\n\r\n")


def listed_cipher_suite(connect):
    return post(connect, newest=ssl.TLSVersion.TLSv1_2, cipher="ECDHE-ECDSA-AES128-GCM-SHA256")


def unlisted_cipher_suite(connect):
    return post(connect, newest=ssl.TLSVersion.TLSv1_2, cipher="ECDHE-ECDSA-AES256-GCM-SHA384")


def websocket(connect):
    with connect() as connection:
        connection.sendall(
            b"GET /v3/watch HTTP/1.1\r\nhost: db\r\nconnection: upgrade\r\nupgrade: websocket\r\n"
            b"sec-websocket-version: 13\r\nsec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
        )
        return connection.recv(100).startswith(b"HTTP/1.1 101")


# The verdicts are as in `certificates.py`.
REQUESTS = {
    "default header table": (True, default_header_table),
    "resized header table": (True, resized_header_table),
    "default window": (True, default_window),
    "large headers": (True, large_headers),
    "GOAWAY before closing": (True, goaway_before_closing),
    "Expect over HTTP/2": (True, expect_continue_by_http2),
    "absolute target": (True, absolute_target),
    "close_notify": (True, close_notify),
    "listed cipher suite": (True, listed_cipher_suite),
    "unlisted cipher suite": (False, unlisted_cipher_suite),
    "missing entry of the header table": (False, missing_header_table_entry),
    "headers of a request": (None, huge_headers),
    "WebSocket": (None, websocket),
}
