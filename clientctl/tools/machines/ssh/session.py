"""Runs on a machine, as root, while an SSH connection lasts: calls functions, and relays TCP connections.

Each message is a line of JSON, with the `id` of the request that it belongs to:

    request                                       replies
    {"call": "MODULE:FUNCTION", "arguments": {}}  any {"progress": …}, then {"result": …} or {"error": TEXT}
    {"connect": [HOST, PORT]}                     {"result": null} or {"error": TEXT}
    {"data": BASE64}                              likewise, in both directions; empty data ends the tunnel

Replies begin with `MARK`, which tells them from whatever else a login prints. `connection` sends this module
to the system's Python, so it must run on Python 3.9, and import only what is sent too.
"""

from __future__ import annotations

import base64
import json
import os
import socket
import subprocess
import sys
import threading
import traceback
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from clientctl.tools.machines.system_python.host import Refused

MARK: Final = b"\x1eraftd "
TUNNEL_TIMEOUT_S: Final = 4.0
"""How long a tunnel may take to connect, or to take data."""
CHUNK_BYTES: Final = 64 * 1024

hung_up: Final = threading.Event()
"""Set when the connection has ended. Calls still run to their end, so that none leaves a change half made."""
_request: Final = threading.local()
_output: Final = threading.Lock()
_tunnels: Final[dict[int, socket.socket]] = {}


def serve() -> None:
    """Answer the requests on standard input, each in a thread of its own, until it ends."""
    os.chdir("/")
    os.umask(0o022)
    os.environ["PATH"] = f"{os.environ.get('PATH', '/usr/bin:/bin')}:/usr/sbin:/sbin"
    os.environ["LC_ALL"] = "C.UTF-8"
    _send(0, result=None)
    for line in sys.stdin.buffer:
        if not line.endswith(b"\n"):
            break
        request = json.loads(line)
        if "data" in request:
            _pass_on(request["id"], base64.b64decode(request["data"]))
        else:
            is_tunnel = "connect" in request
            threading.Thread(target=_relay if is_tunnel else _call, args=(request,), daemon=is_tunnel).start()
    hung_up.set()


def login_user() -> str:
    """Return who has logged in, before sudo."""
    return sys.argv[1]


def root() -> str:
    """Return the directory that stands for / in a test; nothing on a real machine."""
    return "".join(sys.argv[3:])


def ssh_port() -> int:
    """Return the port at which this machine's sshd has taken the connection."""
    return int(["22", *sys.argv[2].split()][-1])


def progress(text: str, *, is_activity: bool = True) -> None:
    """Tell the caller of the present call what is going on. It repeats an activity that takes long."""
    _send(_request.id, progress=text, is_activity=is_activity)


def at_hangup(function: Callable[[], None]) -> None:
    """Call a function when the connection ends."""

    def wait() -> None:
        hung_up.wait()
        function()

    threading.Thread(target=wait).start()


def run_program(argv: list[str], text: str) -> dict[str, Any]:
    """Run a program with `text` as its input, and return its `output` and its `errors`."""
    done = subprocess.run(argv, input=text, capture_output=True, text=True, errors="replace", check=False)
    return {"output": done.stdout, "errors": done.stderr}


def _call(request: dict[str, Any]) -> None:
    _request.id = request["id"]
    module, _, name = request["call"].partition(":")
    function: Callable[..., object] = getattr(sys.modules[module], name)
    try:
        _send(request["id"], result=function(**request["arguments"]))
    except (Refused, OSError) as error:
        _send(request["id"], error=str(error))
    except Exception:  # a bug must end this call, or its caller would wait until its timeout
        _send(request["id"], error=" ".join(traceback.format_exc(-1).split()))


def _relay(request: dict[str, Any]) -> None:
    number, (host, port) = request["id"], request["connect"]
    try:
        tunnel = socket.create_connection((host, port), TUNNEL_TIMEOUT_S)
    except OSError as error:
        _send(number, error=error.strerror or "no answer")
        return
    with tunnel:
        tunnel.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        _tunnels[number] = tunnel
        _send(number, result=None)
        pump(tunnel, lambda text: _send(number, data=text))
        del _tunnels[number]


def _pass_on(number: int, data: bytes) -> None:
    if tunnel := _tunnels.get(number):
        deliver(tunnel, data)


def pump(tunnel: socket.socket, send: Callable[[str], None]) -> None:
    """Pass what a socket receives to `send`, in Base64, and then the end of the tunnel."""
    while True:
        try:
            data = tunnel.recv(CHUNK_BYTES)
        except socket.timeout:  # noqa: UP041 - not yet TimeoutError in Python 3.9. Only sending is bounded.
            continue
        except OSError:
            data = b""
        send(base64.b64encode(data).decode())
        if not data:
            return


def deliver(tunnel: socket.socket, data: bytes) -> None:
    """Write what the other end has pumped. Its end, or a socket that takes no data, ends the tunnel."""
    with suppress(OSError):
        if data:
            tunnel.sendall(data)
            return
    with suppress(OSError):
        tunnel.shutdown(socket.SHUT_RDWR)


def _send(number: int, **message: object) -> None:
    line = MARK + json.dumps({"id": number, **message}).encode() + b"\n"
    with _output, suppress(OSError):  # the connection has ended
        while line:
            line = line[os.write(sys.stdout.fileno(), line) :]
