"""Named pipes as output files."""

import threading
from collections.abc import Callable
from pathlib import Path

from tests.support.waiting import BOUND_S


def reading(fifo: Path) -> Callable[[], bytes]:
    """Read a FIFO in a thread; the result waits for its end."""
    found: list[bytes] = []
    thread = threading.Thread(target=lambda: found.append(fifo.read_bytes()), daemon=True)
    thread.start()

    def result() -> bytes:
        thread.join(timeout=BOUND_S)
        return found[0]

    return result
