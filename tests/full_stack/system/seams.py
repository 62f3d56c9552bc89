"""The patches that put the simulated system under the product. None is undone: each history has its own
real process."""

import base64
import gc
import importlib.readers  # noqa: F401 (else each history would import it again)
import os
import queue
import random
import select
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import ModuleType, SimpleNamespace

import bcrypt
import greenlet
import hpack  # noqa: F401 (likewise)
import lmdb
import outcome
import trio

from clientctl.recipes import holders
from raftd.node.page_cache import major_faults
from raftd.serving.process.allocator import release_memory
from raftd.serving.transport.listener import listen
from raftd.shared.pb.table_pb2 import ServerResources
from raftd.shared.settings.resources import own_resources
from raftd.shared.transport.raw_sockets import detach_socket
from raftd.store.files.directory import sync_data
from raftd.store.files.environment import Environment
from raftd.store.log import journal
from tests.full_stack.system import threads
from tests.full_stack.system.disks import Database, Disks, pipe
from tests.full_stack.system.network import Network, Socket
from tests.full_stack.system.readiness import Epoll
from tests.full_stack.system.world import World

PACKAGES = ("raftd.", "proxyd.", "clientctl.")
EPOCH_S = 1_846_720_000.0
WORKER = "worker"
"""The name of the threads of `trio.to_thread`."""


def product_modules() -> list[ModuleType]:
    return [module for name, module in sys.modules.items() if name.startswith(PACKAGES)]


def install(world: World, network: Network, disks: Disks) -> None:
    """Let the product's modules that have been imported run in this world."""
    gc.disable()  # it would finalize generators at times that the seed does not determine
    _replace(release_memory, tuple)
    _replace(own_resources, ServerResources)  # the real CPU times would get into the traffic
    _replace(holders._constant_fields, lambda pid, program: b'"host": "host", "pid": 1, "program": "story"')
    holders.time = SimpleNamespace(time=lambda: EPOCH_S + world.now)
    time.monotonic = time.perf_counter = threading._time = lambda: world.running.current_time()
    time.time_ns = lambda: round((EPOCH_S + world.now) * 1e9)
    _install_chance(world)
    _install_threads(world)
    _install_disks(disks)
    select.epoll, socket.socket, trio.open_tcp_stream = Epoll, Socket, network.connect
    socket.create_connection = network.probe
    _replace(listen, network.listen)
    _replace(detach_socket, Socket.detach_socket)


def _replace(real: object, simulated: object) -> None:
    for module in product_modules():
        vars(module).update({name: simulated for name, value in vars(module).items() if value is real})


class _OrderedSet(set):
    """A set that iterates in insertion order, independent of addresses and hashes."""

    def __init__(self, *items: object) -> None:
        super().__init__(*items)
        self._places: dict[object, int] = {}

    def add(self, item: object) -> None:
        super().add(item)
        self._places.setdefault(item, len(self._places))

    def __iter__(self) -> Iterator[object]:
        return iter(sorted(super().__iter__(), key=lambda item: self._places.get(item, -1)))


def _cheap_salt(*_: object) -> bytes:
    """Return a salt that depends on the seed alone, with bcrypt's lowest cost: a millisecond for a hash."""
    return b"$2b$04$" + base64.b64encode(random.randbytes(15), b"./") + b".."


def _install_chance(world: World) -> None:
    seed = random.Random.seed
    random.Random.seed = lambda self, given: seed(self, random.random() if given is None else given)
    # The functions of the module are methods of `_inst`, and draw by these two.
    random.random = random._inst.random = lambda: world.running.random.random()
    random.getrandbits = random._inst.getrandbits = lambda bits: world.running.random.getrandbits(bits)
    os.urandom = random._urandom = random.randbytes
    bcrypt.gensalt = _cheap_salt
    trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING = True
    for module in product_modules():
        vars(module).setdefault("set", _OrderedSet)


def _install_threads(world: World) -> None:
    def start_worker(work: Callable[[], object], deliver: Callable[[object], None], _name: str) -> None:
        def run() -> None:
            result = outcome.capture(work)
            threads.sleep(0)
            deliver(result)

        threads.Thread(world, run, WORKER).start()

    trio._threads.start_thread_soon = start_worker
    threading.Thread = partial(threads.Thread, world)
    threading.Lock = threading._allocate_lock = threads.Lock
    threading.get_ident = lambda: id(greenlet.getcurrent())
    queue.SimpleQueue = threads.Queue
    _replace(ThreadPoolExecutor, threads.Pool)
    time.sleep = threads.sleep


def _install_disks(disks: Disks) -> None:
    commit = Environment.commit

    def commit_slowly(environment: Environment) -> float:
        began_s = time.monotonic()
        disks.wait()
        disks.check_space()
        commit(environment)
        threads.sleep(0)
        return time.monotonic() - began_s

    Environment.commit = commit_slowly
    lmdb.open = Database
    _replace(sync_data, disks.sync)
    _replace(major_faults, disks.major_faults)
    os.fsync, os.pipe = disks.sync, pipe
    os.statvfs = disks.space
    journal.os = ModuleType("os")
    vars(journal.os).update(vars(os), pwrite=disks.write)
