"""TCP between simulated machines. Bytes arrive in order, delayed and split arbitrarily. On a cut link they
wait until it heals or the sender gives up."""

import errno
import math
import os
import zlib
from collections import defaultdict, deque
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from enum import Enum, auto
from random import Random
from socket import AF_INET, EAI_AGAIN, gaierror
from typing import NamedTuple, Self

import trio

from tests.full_stack.system.process import Process
from tests.full_stack.system.readiness import File
from tests.full_stack.system.world import World

LATENCY_S = (0.000_1, 0.001)
RETRANSMISSION_S = 0.2
PARTIAL_SHARE = 0.02
"""Of so many writes the kernel takes a part only."""
SMALL_PACKET_BYTES = 1400
SLOW_PATH_S = 0.1
PROBES = 3
"""Keepalives within the time after which a silent peer counts as dead."""
DEAD_AFTER_S = 60
"""That time, unless a program sets it."""


class Flag(Enum):
    PROBE = auto()
    END = auto()
    RESET = auto()


class Segment(NamedTuple):
    content: bytes | Flag
    arrives_at: float


@dataclass
class Link:
    """The one-directional link from one machine to another."""

    random: Random
    cuts: int = 0
    """The faults that cut it now."""
    cut_since: float = 0.0
    delay_s: float = 0.0
    """The maximum extra delay of a segment."""

    def latency_s(self) -> float:
        return self.random.uniform(*LATENCY_S) + self.random.uniform(0, self.delay_s)


class PathFault(Enum):
    CUT = "cut"
    REFUSED = "refused"
    SLOW = "slow"
    SMALL_ONLY = "small-only"
    THIN = "thin"
    TRICKLING = "trickling"


BYTES_PER_S = {PathFault.THIN: 50_000, PathFault.TRICKLING: 15_000}


@dataclass(eq=False)
class Path:
    """One direction of the connections that one machine opens to one port."""

    fault: PathFault | None = None

    def holds_back(self, content: bytes | Flag, back: Path) -> bool:
        """TCP also stalls if its acknowledgements are lost."""
        is_large = isinstance(content, bytes) and len(content) > SMALL_PACKET_BYTES
        return PathFault.CUT in (self.fault, back.fault) or (self.fault is PathFault.SMALL_ONLY and is_large)


class Network:
    def __init__(self, world: World) -> None:
        self.world = world
        self.listeners: dict[str, Listener] = {}
        self.sockets: list[Socket] = []
        """The open ones."""
        self.lookup_delays_s: dict[str, float] = {}
        """By machine, how long it takes to look up any address; infinite if that fails."""
        self.digest = 0
        """A checksum of all bytes that have arrived, and of their times."""
        self._links: dict[tuple[str, str], Link] = {}
        self._paths: defaultdict[tuple[str, str, bool], Path] = defaultdict(Path)

    def path(self, host: str, address: str, *, is_back: bool) -> Path:
        """Return the path from a machine to an address that it dials, or the way back."""
        return self._paths[host, address, is_back]

    def set_fault(self, path: Path, fault: PathFault | None) -> None:
        path.fault = fault
        for socket in self.sockets if fault is PathFault.REFUSED else ():
            if path in (socket.path, socket.peer.path):
                socket.fail(errno.ECONNRESET)

    def link(self, source: str, target: str) -> Link:
        if (source, target) not in self._links:
            self._links[source, target] = Link(self.world.random(f"link {source} {target}"))
        return self._links[source, target]

    async def listen(self, address: str, *_: object) -> list[Listener]:
        assert address not in self.listeners, f"{address} is in use"
        self.listeners[address] = Listener(self, address)
        return [self.listeners[address]]

    async def connect(self, host: str, port: int) -> Socket:
        """Raises ConnectionRefusedError."""
        process = self.world.running
        if (lookup_s := self.lookup_delays_s.get(process.host)) is not None:
            if lookup_s == math.inf:
                raise gaierror(EAI_AGAIN, "Temporary failure in name resolution")
            await trio.sleep(lookup_s)
        listener = self.listeners.get(f"{host}:{port}")
        machine = listener.process.host if listener else host  # machines may have swapped addresses
        there, back = self.link(process.host, machine), self.link(machine, process.host)
        await trio.sleep(there.latency_s() + back.latency_s())
        paths = [self.path(process.host, f"{host}:{port}", is_back=is_back) for is_back in (False, True)]
        while there.cuts or back.cuts or any(path.fault is PathFault.CUT for path in paths):
            await trio.sleep(RETRANSMISSION_S)
        listener = self.listeners.get(f"{host}:{port}")
        is_absent = listener is None or listener.process.host != machine
        if is_absent or any(path.fault is PathFault.REFUSED for path in paths):
            raise _error(errno.ECONNREFUSED)
        near, far = Socket(self, process, there), Socket(self, listener.process, back)
        near.peer, far.peer = far, near
        near.path, far.path = paths
        listener.offer(far)
        return near

    def probe(self, address: tuple[str, int], timeout: float) -> AbstractContextManager[None]:
        """`socket.create_connection`, for a caller that only wants to know whether anybody listens."""
        if "{}:{}".format(*address) not in self.listeners:
            raise _error(errno.ECONNREFUSED)
        return nullcontext()

    def close_all(self, host: str, *, silently: bool) -> None:
        """Close the sockets of a process that has ended; `silently`, if its kernel has ended too."""
        for socket in [it for it in self.sockets if it.process.host == host]:
            if silently:
                socket.fail(errno.ECONNRESET)
            socket.close()
        for listener in [it for it in self.listeners.values() if it.process.host == host]:
            listener.close()

    def reset(self, host: str) -> None:
        """Reset all connections of a machine. Data in flight is lost."""
        for socket in self.sockets:
            if host in (socket.process.host, socket.peer.process.host):
                socket.fail(errno.ECONNRESET)


class _Endpoint(File):
    """A socket, and Trio's stream or listener around it."""

    @property
    def socket(self) -> Self:
        return self

    async def aclose(self) -> None:
        self.close()


class Listener(_Endpoint):
    def __init__(self, network: Network, address: str) -> None:
        self.process = network.world.running
        self._network = network
        self._address = address
        self.port = int(address.rpartition(":")[2])
        self._waiting: deque[Socket] = deque()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    def offer(self, socket: Socket) -> None:
        self._waiting.append(socket)
        self.is_readable = True
        self.process.wake()

    async def accept(self) -> Socket:
        await trio.lowlevel.wait_readable(self)
        self.is_readable = len(self._waiting) > 1
        return self._waiting.popleft()

    def accept_now(self) -> Socket | None:
        self.is_readable = len(self._waiting) > 1
        return self._waiting.popleft() if self._waiting else None

    def close(self) -> None:
        if self._network.listeners.get(self._address) is self:
            del self._network.listeners[self._address]
            for socket in self._waiting:
                socket.close()


class Socket(_Endpoint):
    """One end of a connection."""

    family = AF_INET

    def __init__(self, network: Network, process: Process, link: Link) -> None:
        self.process = process
        self.peer: Socket
        self.path = Path()
        self._network = network
        self._link = link
        self._port = link.random.getrandbits(32)
        self._busy_until = 0.0
        """When a thin path will have carried all that is queued."""
        self._outgoing: deque[Segment] = deque()
        self._received = b""
        self._errno = 0
        self._dead_after_s = DEAD_AFTER_S
        self._is_taken_over = self._is_closed = self._has_ended = self._is_sending = False
        network.sockets.append(self)

    def detach_socket(self, dead_after_s: int) -> Self:
        """Detach from Trio's stream, and start keepalives."""
        self._is_taken_over, self._dead_after_s = True, dead_after_s
        self._probe()
        return self

    async def aclose(self) -> None:
        if not self._is_taken_over:
            self.close()

    def getpeername(self) -> tuple[str, int]:
        return self.peer.process.host, self._port

    def recv(self, most: int) -> bytes:
        if not self.is_readable:
            raise BlockingIOError
        if self._errno and not self._received:
            raise _error(self._errno)
        data, self._received = self._received[:most], self._received[most:]
        self.is_readable = bool(self._received or self._has_ended or self._errno)
        return data

    def send(self, data: bytes | memoryview) -> int:
        if self._errno or self._is_closed:
            raise _error(errno.EPIPE)
        if data and self._link.random.random() < PARTIAL_SHARE:
            data = data[: self._link.random.randint(1, len(data))]
        if self.path.fault in BYTES_PER_S:
            for start in range(0, len(data), SMALL_PACKET_BYTES):
                self._transmit(bytes(data[start : start + SMALL_PACKET_BYTES]))
        elif data:
            self._transmit(bytes(data))
        return len(data)

    def shutdown(self, _how: int) -> None:
        if not self._errno:
            self._transmit(Flag.END)

    def close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            self._network.sockets.remove(self)
            if not self._errno:
                self._transmit(Flag.RESET if self._received else Flag.END)

    def fail(self, number: int) -> None:
        """End the connection on this side, with this errno."""
        self._errno = number
        self._outgoing.clear()
        self._announce()

    def _announce(self) -> None:
        self.is_readable = True
        self.process.wake()

    def _probe(self) -> None:
        if not self._is_closed and not self._errno:
            self._transmit(Flag.PROBE)
            self._network.world.after(self._dead_after_s / PROBES, self._probe)

    def _transmit(self, content: bytes | Flag) -> None:
        world, latency_s = self._network.world, self._link.latency_s()
        latency_s += SLOW_PATH_S * (self.path.fault is PathFault.SLOW)
        if self.path.fault in BYTES_PER_S and isinstance(content, bytes) and self._outgoing:
            latency_s = (
                self._outgoing[-1].arrives_at - world.now + len(content) / BYTES_PER_S[self.path.fault]
            )
            self._busy_until = world.now + latency_s
        latency_s = max(latency_s, self._busy_until - world.now)  # waiting in a queue is no timeout
        self._outgoing.append(Segment(content, world.now + latency_s))
        if not self._is_sending:
            self._is_sending = True
            world.after(latency_s, self._deliver)

    def _deliver(self) -> None:
        world = self._network.world
        if self._busy_until > world.now and self.path.fault not in BYTES_PER_S:
            self._busy_until = world.now  # the link is fast again, also for what has queued up
            self._outgoing = deque(Segment(segment.content, world.now) for segment in self._outgoing)
        while self._outgoing:
            wait_s = self._outgoing[0].arrives_at - world.now
            if -wait_s > self._dead_after_s:
                self.fail(errno.ETIMEDOUT)
            elif (
                wait_s > 0
                or self._link.cuts
                or self.path.holds_back(self._outgoing[0].content, self.peer.path)
            ):
                world.after(wait_s if wait_s > 0 else RETRANSMISSION_S, self._deliver)
                return
            else:
                self.peer._arrive(self._outgoing.popleft().content)
        self._is_sending = False

    def _arrive(self, content: bytes | Flag) -> None:
        network = self._network
        if content is Flag.RESET:
            self.fail(errno.ECONNRESET)
        elif self._is_closed or self._errno:
            self._transmit(Flag.RESET)
        elif content is Flag.END:
            self._has_ended = True
            self._announce()
        elif isinstance(content, bytes):
            network.digest = zlib.crc32(network.world.now.hex().encode() + content, network.digest)
            self._received += content
            self._announce()


def _error(number: int) -> OSError:
    return OSError(number, os.strerror(number))
