"""Runs on a machine, as root, while an SSH connection lasts: calls functions, and relays TCP connections.

Each message is a line of JSON, with the `id` of the request that it belongs to:

    request                                       replies
    {"call": "MODULE:FUNCTION", "arguments": {}}  any {"progress": …}, then {"result": …} or {"error": TEXT}
    {"connect": [HOST, PORT]}                     {"result": null} or {"error": TEXT}
    {"data": BASE64}                              likewise, in both directions; empty data ends the tunnel
    {}                                            none: it is a heartbeat

A call with the argument `content`, and a result, may be raw bytes instead. The message then has
{"bytes": COUNT}, and that many follow its line.

Replies begin with `MARK`, which distinguishes them from whatever else a login prints.
"""

from __future__ import annotations

import base64
import importlib
import io
import json
import os
import select
import socket
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import IO, Any, Final

from clientctl.tools.machines.system_python.host import Refused

MARK: Final = b"\x1eraftd "
TUNNEL_TIMEOUT_S: Final = 4.0
"""How long a tunnel may take to connect, or to take data."""
CHUNK_BYTES: Final = 64 * 1024
POLL_S: Final = 0.5

hung_up: Final = threading.Event()
"""Set when the connection has ended. Calls still run to their end, so that none leaves a change half made."""
_current_request: Final = threading.local()
_output_lock: Final = threading.Lock()
_tunnels: Final[dict[int, socket.socket]] = {}
_silence_limits_s: Final[list[float]] = []


def serve() -> None:
    """Answer the requests on standard input, each in a thread of its own, until it ends."""
    os.chdir("/")
    os.umask(0o022)
    os.environ["PATH"] = f"{os.environ.get('PATH', '/usr/bin:/bin')}:/usr/sbin:/sbin"
    os.environ["LC_ALL"] = "C.UTF-8"
    os.set_blocking(sys.stdout.fileno(), False)  # a reply that nobody reads must not keep this process alive
    _send(0, result=None)
    for request in _read_requests():
        if "data" in request:
            _pass_on(request["id"], base64.b64decode(request["data"]))
        elif request:
            is_tunnel = "connect" in request
            threading.Thread(target=_relay if is_tunnel else _call, args=(request,), daemon=is_tunnel).start()
    hung_up.set()


def hang_up_after(silence_s: float) -> None:
    """Take no more requests once nothing has arrived for this long."""
    _silence_limits_s.append(silence_s)


def login_user() -> str:
    """Return who has logged in, before sudo."""
    return sys.argv[1]


def root() -> str:
    """Return the directory that stands for / in a test; nothing on a real machine."""
    return "".join(sys.argv[3:])


def ssh_port() -> int:
    """Return the port at which this machine's sshd has taken the connection."""
    fields = sys.argv[2].split()  # $SSH_CONNECTION, which ends with the server's port
    return int(fields[-1]) if fields else 22


def progress(text: str, *, is_activity: bool = True) -> None:
    """Send a progress message for the current call. With `is_activity`, the caller repeats the message while
    the call is silent."""
    _send(_current_request.id, progress=text, is_activity=is_activity)


def at_hangup(function: Callable[[], None]) -> None:
    """Call a function when the connection ends."""

    def wait() -> None:
        hung_up.wait()
        function()

    threading.Thread(target=wait).start()


def run_program(argv: list[str], text: str) -> dict[str, Any]:
    """Run a program with `text` as its input, and return its `output` and its `errors`."""
    result = subprocess.run(argv, input=text, capture_output=True, text=True, errors="replace", check=False)
    return {"output": result.stdout, "errors": result.stderr}


def encode_message(message: dict[str, Any]) -> bytes:
    content: bytes = message.get("bytes", b"")
    header = {**message, "bytes": len(content)} if "bytes" in message else message
    return json.dumps(header).encode() + b"\n" + content


def read_message(line: bytes, stream: IO[bytes]) -> dict[str, Any]:
    """Return the message that begins with this line of the stream. Raises EOFError if it is cut off."""
    if not line.endswith(b"\n"):
        raise EOFError
    message: dict[str, Any] = json.loads(line)
    if "bytes" in message:
        content = stream.read(message["bytes"])
        if len(content) < message["bytes"]:
            raise EOFError
        message["bytes"] = content
    return message


class _Input(io.RawIOBase):
    """Standard input, which ends if no byte arrives for too long. A whole message may take minutes."""

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        heard_at = time.monotonic()
        while not select.select([sys.stdin], [], [], POLL_S)[0]:
            if _silence_limits_s and time.monotonic() - heard_at > min(_silence_limits_s):
                with suppress(OSError):
                    print(
                        "the lock expired while this computer was not responding; run this again",
                        file=sys.stderr,
                    )
                return 0
        return os.readv(sys.stdin.fileno(), [buffer])


def _read_requests() -> Iterator[dict[str, Any]]:
    stream = io.BufferedReader(_Input(), CHUNK_BYTES)
    with suppress(EOFError):
        while True:
            yield read_message(stream.readline(), stream)


def _call(request: dict[str, Any]) -> None:
    _current_request.id = request["id"]
    module, _, name = request["call"].partition(":")
    try:
        function: Callable[..., object] = getattr(importlib.import_module(module), name)
        content = {"content": request["bytes"]} if "bytes" in request else {}
        result = function(**request["arguments"], **content)
        field = "bytes" if isinstance(result, bytes) else "result"
        _send(request["id"], **{field: result})
    except (Refused, OSError) as error:
        _send(request["id"], error=str(error))
    except Exception:  # a bug must end this call, or its caller would wait until its timeout
        _send(request["id"], error=" ".join(traceback.format_exc(-1).split()))


def _relay(request: dict[str, Any]) -> None:
    request_id, (host, port) = request["id"], request["connect"]
    try:
        tunnel = socket.create_connection((host, port), TUNNEL_TIMEOUT_S)
    except OSError as error:
        _send(request_id, error=error.strerror or "no answer")
        return
    with tunnel:
        tunnel.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        _tunnels[request_id] = tunnel
        _send(request_id, result=None)
        pump(tunnel, lambda text: _send(request_id, data=text))
        del _tunnels[request_id]


def _pass_on(request_id: int, data: bytes) -> None:
    if tunnel := _tunnels.get(request_id):
        deliver(tunnel, data)


def pump(tunnel: socket.socket, send: Callable[[str], None]) -> None:
    """Pass what a socket receives to `send`, in Base64, and then the end of the tunnel."""
    while True:
        try:
            data = tunnel.recv(CHUNK_BYTES)
        except socket.timeout:
            continue
        except OSError:
            data = b""
        send(base64.b64encode(data).decode())
        if not data:
            return


def deliver(tunnel: socket.socket, data: bytes) -> None:
    """Write data from the other end's `pump` to the socket. Empty data, or a failure to write, ends the
    tunnel."""
    with suppress(OSError):
        if data:
            tunnel.sendall(data)
            return
    with suppress(OSError):
        tunnel.shutdown(socket.SHUT_RDWR)


def _send(request_id: int, **message: object) -> None:
    line = memoryview(MARK + encode_message({"id": request_id, **message}))
    with _output_lock, suppress(OSError):  # the connection has ended
        while line:
            try:
                line = line[os.write(sys.stdout.fileno(), line) :]
            except BlockingIOError:
                if hung_up.is_set():
                    return
                select.select([], [sys.stdout], [], POLL_S)
