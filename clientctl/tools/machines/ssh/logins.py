"""The SSH connections of one run, and gRPC connections to the cluster through them."""

import math
import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, contextmanager
from functools import partial
from typing import Final

import trio

from clientctl.connection.link import Dial, Link
from clientctl.tls import Credentials, Tls
from clientctl.tools.machines.machine import Machine, canonical
from clientctl.tools.machines.ssh.command import CHANGED_HOST_KEY, UNKNOWN_HOST_KEY, SshCommand, ssh_command
from clientctl.tools.machines.ssh.connection import Connection
from clientctl.tools.machines.system_python.host import Refused
from raftd.shared.tls.identity import Role
from raftd.shared.transport.client.channel import connect
from raftd.shared.transport.options import CLIENT_OPTIONS

PARALLEL_MACHINES: Final = 32
PARALLEL_LOGINS: Final = 8
"""By default, the sshd of a jump host drops connections at random while ten have not authenticated yet."""
LOGIN_PAUSE_S: Final = 15.0
"""The pause between two attempts to renew a login, because a server may ban an address that fails often."""


class Logins:
    """The SSH connections to a cluster's machines, one for each destination. `progress` gets what ssh says
    about host keys that it has accepted, and why a login may be slow."""

    def __init__(self, ssh: SshCommand, progress: Callable[[str], None]) -> None:
        self.ssh = ssh
        self._progress = progress
        self._connections: dict[str, Connection] = {}
        self._failures: dict[str, str] = {}
        self._recognized_host_keys: dict[str, str] = {}
        """By destination, the host keys of each machine that is missing from the user's known hosts, and was
        recognized by the keys from its last delivery."""
        self._servers: list[Machine] = []
        self._login_slots = threading.Semaphore(PARALLEL_LOGINS)
        self._is_closed = False
        self._renewal_lock = threading.Lock()
        self._renewals: dict[str, tuple[float, str]] = {}
        """When a lost login was last renewed, and why that has failed, by destination."""

    def open(self, machines: Iterable[Machine]) -> None:
        """Log in to the machines in parallel. The logins for which ssh must prompt the user follow
        afterwards, one at a time."""
        with_ssh = [machine for machine in machines if machine.ssh]
        self._servers += [machine for machine in with_ssh if machine.role is not Role.CLIENT]
        tried = self._connections.keys() | self._failures.keys()
        destinations = [
            destination
            for destination in dict.fromkeys(machine.ssh for machine in with_ssh)
            if destination not in tried
        ]
        host_keys = {machine.ssh: machine.host_keys for machine in with_ssh}
        self.each(
            lambda destination: self._log_in_silently(destination, host_keys[destination]), destinations
        )
        for destination in destinations:
            if _needs_prompt(self._failures.get(destination, "")) and _has_terminal():
                self._log_in(destination, may_prompt=True)

    def to(self, machine: Machine) -> Connection:
        """Return the connection to a machine that was given to `open`. Raises Refused if there is none."""
        if machine.ssh in self._failures:
            raise Refused(self._failures[machine.ssh])
        return self._connections[machine.ssh]

    def give_up(self, machine: Machine, reason: str) -> None:
        """Have `to` refuse a machine from now on."""
        self._failures[machine.ssh] = reason

    def each[Item, Result](self, function: Callable[[Item], Result], items: Iterable[Item]) -> list[Result]:
        """Call a function for all items at once, and return the results."""
        with ThreadPoolExecutor(PARALLEL_MACHINES) as pool:
            try:
                return list(pool.map(function, items))
            except KeyboardInterrupt:
                self.close()  # otherwise leaving the pool would wait for the running calls
                raise

    def dialling(self, tls: Tls, *, renews_logins: bool = False) -> Dial:
        """Return a dial function that reaches the cluster's ports from its own machines, or directly if no
        server has SSH. With `renews_logins`, a lost SSH connection is reopened. That is safe only for a
        caller that keeps no state on the machines, such as a lock. Raises ValueError for invalid files."""
        credentials = Credentials(tls).present
        tunnel = partial(self._tunnel, renews_logins)

        def dial(address: str) -> AbstractAsyncContextManager[Link]:
            options = CLIENT_OPTIONS._replace(tunnel=tunnel if self._gateways() else None)
            return connect(address, credentials=credentials, options=options, isolated=True)

        return dial

    def loss(self) -> str:
        """Return why the connections to all servers have ended; nothing unless they have."""
        failures = [self.to(server).failure for server in self._gateways()]
        return failures[0] if failures and all(failures) else ""

    def failure_of_all(self) -> str:
        """Return why the login to the first server has failed, if all have."""
        return self._failures[self._servers[0].ssh] if self._servers and not self._gateways() else ""

    def close(self) -> None:
        self._is_closed = True
        for connection in list(self._connections.values()):
            connection.close()

    def _log_in_silently(self, destination: str, host_keys: str) -> None:
        """If ssh does not know the address, accept the host keys that the machine had at its former
        address."""
        self._log_in(destination)
        failure = self._failures.get(destination, "")
        if host_keys and UNKNOWN_HOST_KEY in failure:
            self._recognized_host_keys[destination] = host_keys
            self._log_in(destination)
            if UNKNOWN_HOST_KEY in self._failures.get(destination, ""):
                del self._recognized_host_keys[destination]
                self._failures[destination] = failure

    def _log_in(self, destination: str, *, may_prompt: bool = False) -> None:
        self._failures.pop(destination, None)
        try:
            self._connect(destination, may_prompt=may_prompt)
        except Refused as refused:
            self._failures[destination] = str(refused)

    def _connect(self, destination: str, *, may_prompt: bool = False) -> None:
        """Open a connection to `destination`, and log in. Raises Refused."""
        with self._login_slots:
            if self._is_closed:
                raise Refused("the command has ended")
            connection = self._connections[destination] = Connection(
                self.ssh,
                destination,
                may_prompt=may_prompt,
                host_keys=self._recognized_host_keys.get(destination, ""),
            )
            connection.log_in(self._progress)
        for line in list(connection.printed):
            if line.startswith("Warning: Permanently added"):
                self._progress(line.strip())

    def _renew_login(self, destination: str) -> None:
        """Log in again if the connection has ended. Each new reason why that fails is reported."""
        with self._renewal_lock:
            tried_at, last_failure = self._renewals.get(destination, (-math.inf, ""))
            if not self._connections[destination].failure or time.monotonic() < tried_at + LOGIN_PAUSE_S:
                return
            failure = ""
            try:
                self._connect(destination, may_prompt=_needs_prompt(last_failure) and _has_terminal())
            except Refused as refused:
                if (failure := str(refused)) != last_failure and not self._is_closed:
                    self._progress(f"Warning: logging in to {destination} again failed: {failure}")
            self._renewals[destination] = time.monotonic(), failure

    def _gateways(self) -> list[Machine]:
        return [server for server in self._servers if server.ssh not in self._failures]

    async def _tunnel(self, renews_logins: bool, host: str, port: int) -> trio.SocketStream:
        """Connect from the server itself if possible, so that no firewall is in the way."""
        gateway = min(self._gateways(), key=lambda server: canonical(server.hosts[0]) != canonical(host))
        if renews_logins and self.to(gateway).failure:
            await trio.to_thread.run_sync(self._renew_login, gateway.ssh, abandon_on_cancel=True)
        try:
            tunnel = await trio.to_thread.run_sync(
                self.to(gateway).tunnel, host, port, abandon_on_cancel=True
            )
        except Refused as refused:
            raise OSError(str(refused)) from None
        return trio.SocketStream(trio.socket.from_stdlib_socket(tunnel))


@contextmanager
def logins(key: str, progress: Callable[[str], None]) -> Iterator[Logins]:
    """Yield a `Logins`. `key` is the path of the SSH key, or empty. Leaving the context ends all
    connections."""
    with ssh_command(key) as ssh:
        connections = Logins(ssh, progress)
        try:
            yield connections
        finally:
            connections.close()


def _needs_prompt(failure: str) -> bool:
    """True for an unknown host key, and for a key that may have a passphrase."""
    is_changed = CHANGED_HOST_KEY in failure or "has changed and you have requested" in failure
    return not is_changed and (UNKNOWN_HOST_KEY in failure or "Permission denied (" in failure)


def _has_terminal() -> bool:
    try:
        os.close(os.open(os.ctermid(), os.O_RDONLY))
    except OSError:
        return False
    return True
