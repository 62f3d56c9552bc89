"""Limits of pipelines and sessions. Sizes are in bytes, times in seconds."""

from dataclasses import dataclass
from typing import Final

from raftd.shared.limits import REQUEST_BYTES_MAX


@dataclass(frozen=True, slots=True)
class PipelineLimits:
    """Limits of one `Pipeline`: pending operations, message size and retry backoff."""

    operations_max: int = 8192
    bytes_max: int = 32 << 20
    # A larger command is sent in a message of its own. Nodes and proxies accept up to 4 MiB.
    message_bytes_max: int = 256 << 10
    # Capping the operations per message lets the server start on the first ones while the client is still
    # encoding the rest.
    message_operations_max: int = 512
    # A batch smaller than this waits for more commands, as long as more callers are active.
    message_operations_worth: int = 64
    # Backoff after an UNAVAILABLE response: exponential, with jitter, to avoid retry storms.
    pause_min_s: float = 0.02
    pause_max_s: float = 0.32
    # The largest request. A server ends the stream if a message exceeds its own limit.
    request_bytes_max: int = REQUEST_BYTES_MAX
    # The longest that commands wait for a larger batch. Waiting for a reply would cost a round trip.
    hold_max_s: float = 0.005


@dataclass(frozen=True, slots=True)
class SessionLimits:
    """Limits of one session: its window (the commands without a known result) and its registration."""

    # The server accepts sequence numbers up to 4096 beyond the first outstanding one.
    window_operations_max: int = 4096
    window_bytes_max: int = 8 << 20
    # How many sessions to try for one command, if each expires before the command can run.
    registrations_max: int = 3
    # All callers share one registration. Its timeout is that of the caller that started it, so that the
    # server can report a failure in time. The minimum keeps callers with very short timeouts from each
    # leaving an unused session on the server.
    registration_timeout_min_s: float = 1.0
    registration_timeout_max_s: float = 5.0


COMMAND_BYTES_OVERHEAD: Final = 32
"""Encoding overhead per command in a message: tags, numbers and lengths (at most 29 bytes)."""

READ_BATCH_MIN: Final = 12
"""Smaller batches of reads are worth merging with others."""

DEADLINE_GRAIN_S: Final = 0.005
"""Deadlines are rounded up to a multiple of this, so that one timer serves all operations."""

REMAINING_MS_MAX: Final = 1 << 40
"""The longest timeout that is sent (35 years); it must fit the message's field."""

RETRY_CUTOFF_S: Final = 0.03
"""An UNAVAILABLE response this close to the deadline is final. Servers send it 20 ms before the deadline. A
retry that late would rarely be answered, which would turn "not done" into "unknown"."""

DRAINING_STREAMS_MAX: Final = 8
"""While this many of a pipeline's streams drain, any other that it leaves is closed at once."""

SESSION_TRUSTED_S: Final = 300.0
"""Half of the time after which the cluster expires an idle session."""

SERVER_LIMITS: Final = PipelineLimits(32_768, 64 << 20, message_operations_worth=256, hold_max_s=0.02)
"""For the pipelines of nodes and proxies."""
