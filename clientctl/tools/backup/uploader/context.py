"""The state shared by the parts of an uploader."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import trio

from clientctl.errors import KeyValueError
from clientctl.tools.backup.config import Policy
from clientctl.tools.backup.errors import BackupError
from clientctl.tools.backup.repository import Repository
from clientctl.tools.backup.uploader.clock import SteadyClock
from clientctl.tools.backup.uploader.mark_writer import MarkWriter
from clientctl.tools.backup.uploader.status import Status
from clientctl.tools.backup.volume import Volume
from raftd.shared.bolt.reader import NotBolt

FAILURES: Final = (KeyValueError, BackupError, OSError, NotBolt)
"""What the cluster, the storage and local files may raise."""


@dataclass(slots=True)
class Context:
    repository: Repository
    policy: Policy
    status: Status
    clock: SteadyClock
    mark_writer: MarkWriter
    stored_at: float = 0.0
    """When the uploader last stored a segment, on Trio's clock. Until the first segment, when it started."""
    volume: Volume | None = None
    """None for a bucket."""


async def in_thread[Value](work: Callable[..., Value], *arguments: object) -> Value:
    """Run a blocking call of the storage in a thread. Cancellation abandons the thread, because the storage
    may hang."""
    return await trio.to_thread.run_sync(work, *arguments, abandon_on_cancel=True)
