"""Threads as greenlets. One runs until it waits, or uses a queue; the world says which one continues.
Python's own events and conditions work on these locks."""

import queue
from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor, Future
from functools import partial

import greenlet
from trio._threads import PARENT_TASK_DATA

from tests.full_stack.system.world import World


class Thread(greenlet.greenlet):
    """`threading.Thread`, in the process that makes it."""

    native_id = None

    def __init__(self, world: World, target: Callable[[], object], name: str, daemon: bool = True) -> None:
        current = greenlet.getcurrent()
        super().__init__(parent=current.parent or current)
        self.name = name
        self._target = target
        self._process = world.running
        self._pauses = 0
        self._ending = Waiters()
        self._trio_locals: dict[str, object] = {}

    def start(self) -> None:
        self._process.world.kept.append(self)
        self.wake()

    def run(self) -> None:
        self._target()
        self._ending.wake()

    def join(self) -> None:
        self._ending.wait_for(lambda: self.dead, None)

    def wake(self, delay_s: float = 0.0) -> None:
        """End the current or the next pause after this delay."""
        delay_s += self._process.thread_delays_s.get(self.name, 0.0)
        self._process.schedule(partial(self._resume, self._pauses), delay_s)

    def pause(self, most_s: float | None) -> float:
        """Wait for `wake`, and return the time that has passed."""
        began = self._process.world.now
        if most_s is not None:
            self.wake(most_s)
        self.parent.switch()
        return self._process.world.now - began

    def _resume(self, pauses: int) -> None:
        if pauses == self._pauses:
            self._pauses += 1
            vars(PARENT_TASK_DATA).update(self._trio_locals)
            self.switch()
            self._trio_locals = vars(PARENT_TASK_DATA).copy()
            vars(PARENT_TASK_DATA).clear()


def sleep(seconds: float) -> None:
    """Let other threads run for this long. The Trio thread continues at once."""
    if isinstance(thread := greenlet.getcurrent(), Thread):
        thread.pause(seconds)


class Pool(Executor):
    """`ThreadPoolExecutor`, whose work is done before the caller continues."""

    def __init__(self, _threads: int) -> None:
        super().__init__()

    def submit(self, work: Callable[..., object], *arguments: object) -> Future:
        sleep(0)
        done = Future()
        done.set_result(work(*arguments))
        return done


class Waiters:
    """The threads that wait for a change of one object."""

    def __init__(self) -> None:
        self._threads: list[Thread] = []

    def wait_for(self, holds: Callable[[], object], timeout_s: float | None) -> bool:
        """Return False on timeout."""
        while not holds():
            if timeout_s is not None and timeout_s <= 0:
                return False
            thread = greenlet.getcurrent()
            assert isinstance(thread, Thread), "the Trio thread blocks"
            self._threads.append(thread)
            passed_s = thread.pause(timeout_s)
            self._threads.remove(thread)
            if timeout_s is not None:
                timeout_s -= passed_s
        return True

    def wake(self) -> None:
        for thread in self._threads:
            thread.wake()


class Lock(Waiters):
    """`threading.Lock`."""

    _is_held = False

    def locked(self) -> bool:
        return self._is_held

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        timeout_s = None if timeout < 0 else timeout
        if self._is_held and not (blocking and self.wait_for(lambda: not self._is_held, timeout_s)):
            return False
        self._is_held = True
        return True

    def release(self, *_: object) -> None:
        self._is_held = False
        self.wake()

    __enter__, __exit__ = acquire, release


class Queue(Waiters):
    """`queue.SimpleQueue`."""

    def __init__(self) -> None:
        super().__init__()
        self._items: deque[object] = deque()

    def qsize(self) -> int:
        return len(self._items)

    def put(self, item: object) -> None:
        self._items.append(item)
        self.wake()
        sleep(0)

    def get(self, timeout: float | None = None) -> object:
        if self._items or timeout == 0:
            sleep(0)
        self.wait_for(self.qsize, timeout)
        return self.get_nowait()

    def get_nowait(self) -> object:
        if not self._items:
            raise queue.Empty
        return self._items.popleft()
