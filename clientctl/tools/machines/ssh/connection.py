"""One SSH connection to a machine. `session` runs at its other end, and describes the messages."""

import base64
import os
import queue
import socket
import subprocess
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from typing import IO, Any, Final

from clientctl.tools.machines import system_python
from clientctl.tools.machines.ssh.command import AS_ROOT, SshCommand, explain
from clientctl.tools.machines.ssh.modules import loader_of, modules_in
from clientctl.tools.machines.system_python import session
from clientctl.tools.machines.system_python.host import Refused

SLOW_LOGIN_S: Final = 25.0
"""If a login takes this long, the likely cause is shown. The login may still succeed: PAM and sudo can wait
as long for logind or a name server."""
LOGIN_TIMEOUT_S: Final = 60.0
"""ssh itself gives up earlier on a machine that does not answer at all."""
PROMPT_TIMEOUT_S: Final = 10 * 60.0
REQUEST_TIMEOUT_S: Final = 2 * 60.0
EXIT_TIMEOUT_S: Final = 1.0
STILL_RUNNING_S: Final = 30.0
"""If a call has reported an activity, and is then silent for this long, the activity is reported again."""
HEARTBEAT_S: Final = 5.0
PRINTED_LINES: Final = 50
_BOOTSTRAP: Final = "import sys; exec(bytes.fromhex(sys.stdin.buffer.readline()[1:].decode()))"
_SCRIPT: Final = f'{AS_ROOT} python3 -I -c "{_BOOTSTRAP}" "$(id -un)" "$SSH_CONNECTION"'
_Message = dict[str, Any]


class Connection:
    """Starts ssh; call `log_in` next. Any thread may use it. All methods but `close` may raise Refused.

    With `may_prompt`, ssh may ask for a passphrase, or for the confirmation of a host key. With `host_keys`,
    ssh accepts only those keys, instead of the user's known hosts.
    """

    def __init__(
        self, ssh: SshCommand, destination: str, *, may_prompt: bool = False, host_keys: str = ""
    ) -> None:
        self.destination = destination
        self.printed: deque[str] = deque(maxlen=PRINTED_LINES)
        """The last lines that ssh and the login have printed."""
        self._may_prompt = may_prompt
        self._request_ids = count(1)
        self._replies: dict[int, queue.SimpleQueue[_Message]] = {0: queue.SimpleQueue()}
        """The replies to each request, by its id. The login has the id 0."""
        self._tunnels: dict[int, socket.socket] = {}
        self._write_lock = threading.Lock()
        self.failure = ""
        """Why the connection has ended; empty while it lasts."""
        # BatchMode does not apply to the ssh for a jump host. To keep that ssh from prompting too, disable
        # askpass and detach it from the terminal.
        variables = None if may_prompt else {**os.environ, "SSH_ASKPASS_REQUIRE": "never"}
        try:
            self._ssh = subprocess.Popen(
                ssh.argv(destination, _SCRIPT, may_prompt=may_prompt, host_keys=host_keys),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                env=variables,
                start_new_session=not may_prompt,
            )
        except OSError as error:
            raise Refused(f"cannot run ssh: {error}") from None
        self._error_reader = _start_thread(self._read_errors)
        self._reply_reader = _start_thread(self._read_replies)

    def log_in(self, progress: Callable[[str], None] = lambda _: None) -> None:
        """Wait until the machine takes requests. If that takes long, `progress` gets the likely cause."""
        program = loader_of(*modules_in(system_python.__name__))
        program += f"from {session.__name__} import serve\nserve()\n"
        # Write the program from a thread, because ssh reads nothing until it has logged in. Send it as a
        # comment line, because a login script may have started a shell that reads it instead of Python.
        _start_thread(lambda: self._write(f"#{program.encode().hex()}\n".encode()))
        replies = self._replies[0]

        def next_reply() -> _Message:
            with suppress(queue.Empty):
                return replies.get(timeout=SLOW_LOGIN_S)
            progress(f"still waiting: {explain(self.destination, None, list(self.printed))}")
            return replies.get(timeout=LOGIN_TIMEOUT_S - SLOW_LOGIN_S)

        try:
            reply = replies.get(timeout=PROMPT_TIMEOUT_S) if self._may_prompt else next_reply()
            while "progress" in reply:  # the person has answered all questions
                reply = next_reply()
        except queue.Empty:
            reply = {"error": explain(self.destination, None, list(self.printed))}
        if "error" in reply:
            self.close()
            raise Refused(reply["error"])
        _start_thread(self._send_heartbeats)

    def call(
        self,
        function: Callable[..., object],
        *,
        timeout_s: float = REQUEST_TIMEOUT_S,
        progress: Callable[[str], None] = lambda _: None,
        content: bytes | None = None,
        **arguments: object,
    ) -> Any:
        """Call a function of `system_python` on the machine, as root, and return its result."""
        request: _Message = {"call": f"{function.__module__}:{function.__name__}", "arguments": arguments}
        if content is not None:
            request["bytes"] = content
        return self._send_and_wait(next(self._request_ids), request, timeout_s, progress)

    def tunnel(self, host: str, port: int) -> socket.socket:
        """Return a socket that the machine has connected to this address."""
        request_id = next(self._request_ids)
        ours, theirs = socket.socketpair()
        ours.settimeout(session.TUNNEL_TIMEOUT_S)
        self._tunnels[request_id] = ours

        def relay() -> None:
            with ours:
                session.pump(ours, lambda text: self._send({"id": request_id, "data": text}))
                del self._tunnels[request_id]

        try:
            self._send_and_wait(request_id, {"connect": [host, port]}, REQUEST_TIMEOUT_S, lambda _: None)
        except Refused:
            theirs.close()
            raise
        finally:
            _start_thread(relay)
        return theirs

    def close(self) -> None:
        """End ssh, and with it the waits for replies. The machine still finishes what it has begun."""
        self._ssh.terminate()
        _start_thread(self._end_input)  # RAFTD_SSH may be a script, whose children outlive it
        self._reply_reader.join(2 * EXIT_TIMEOUT_S)

    def _send_and_wait(
        self, request_id: int, request: _Message, timeout_s: float, progress: Callable[[str], None]
    ) -> Any:
        replies = self._replies[request_id] = queue.SimpleQueue()
        began_at = time.monotonic()
        activity = ""
        try:
            if self.failure:
                raise Refused(self.failure)
            self._send({"id": request_id, **request})
            while (elapsed_s := time.monotonic() - began_at) < timeout_s:
                try:
                    reply = replies.get(timeout=min(STILL_RUNNING_S, timeout_s - elapsed_s))
                except queue.Empty:
                    if activity:
                        progress(f"{activity} ({time.monotonic() - began_at:.0f} s so far)")
                    continue
                if "error" in reply:
                    raise Refused(reply["error"])
                if "bytes" in reply:
                    return reply["bytes"]
                if "result" in reply:
                    return reply["result"]
                activity = reply["progress"] if reply["is_activity"] else ""
                progress(reply["progress"])
        finally:
            del self._replies[request_id]
        raise Refused(f"{self.destination} did not answer within {timeout_s:g} s")

    def _send(self, message: _Message) -> None:
        self._write(session.encode_message(message))

    def _write(self, data: bytes) -> None:
        with self._write_lock, suppress(OSError, ValueError):  # `_read_replies` reports why ssh has ended
            _pipe(self._ssh.stdin).write(data)
            _pipe(self._ssh.stdin).flush()

    def _send_heartbeats(self) -> None:
        while self._reply_reader.is_alive():
            self._send({})
            self._reply_reader.join(HEARTBEAT_S)

    def _end_input(self) -> None:
        with self._write_lock, suppress(OSError):
            _pipe(self._ssh.stdin).close()

    def _read_errors(self) -> None:
        with _pipe(self._ssh.stderr) as errors:
            for line in errors:
                if line.startswith(b"Authenticated to "):
                    self._replies[0].put({"progress": "authenticated"})
                    continue
                self.printed.append(line.decode(errors="replace"))
                if line.startswith(b"tar: "):  # the forced command of a renewal's key, which reads to the end
                    self._end_input()

    def _read_replies(self) -> None:
        has_logged_in = False
        with _pipe(self._ssh.stdout) as output:
            for line in output:
                noise, mark, text = line.partition(session.MARK)
                if noise:
                    self.printed.append(noise.decode(errors="replace"))
                if mark:
                    has_logged_in = True
                    with suppress(ValueError, EOFError):  # the connection was cut
                        self._dispatch_reply(session.read_message(text, output))
        self._error_reader.join(EXIT_TIMEOUT_S)
        with suppress(subprocess.TimeoutExpired):
            self._ssh.wait(EXIT_TIMEOUT_S)
        self._ssh.kill()
        reason = explain(self.destination, self._ssh.wait(), list(self.printed))
        self.failure = f"the SSH connection was lost: {reason}" if has_logged_in else reason
        self._end_input()
        for replies in list(self._replies.values()):
            replies.put({"error": self.failure})
        for tunnel in list(self._tunnels.values()):
            session.deliver(tunnel, b"")

    def _dispatch_reply(self, reply: _Message) -> None:
        if "data" not in reply:
            if replies := self._replies.get(reply["id"]):
                replies.put(reply)
        elif tunnel := self._tunnels.get(reply["id"]):
            session.deliver(tunnel, base64.b64decode(reply["data"]))


def _start_thread(function: Callable[[], None]) -> threading.Thread:
    thread = threading.Thread(target=function, daemon=True)
    thread.start()
    return thread


def _pipe(pipe: IO[bytes] | None) -> IO[bytes]:
    assert pipe is not None
    return pipe
