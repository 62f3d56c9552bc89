"""The key's value that identifies the process holding a lock, a permit or a job. clientctl/FORMATS.md has the
format."""

import json
import os
import socket
import sys
import time
from contextlib import suppress
from datetime import UTC, datetime
from functools import lru_cache
from typing import Final, NamedTuple

DESCRIPTION_BYTES_MAX: Final = 1024
"""A longer value is not a description."""
_PROGRAM_CHARACTERS_MAX: Final = 64


class Holder(NamedTuple):
    """A process that has written its key at `since`. `limit` is the number of permits, for a semaphore."""

    program: str
    pid: int
    host: str
    since: datetime | None
    limit: int | None

    def __str__(self) -> str:
        return f"{self.program} (process {self.pid} on {self.host})"


def own_description(program: str = "", *, limit: int | None = None) -> bytes:
    """Return the value that names this process. It leaves out the arguments, which may be secrets."""
    permits = b"" if limit is None else b', "limit": %d' % limit
    return b'{%b, "since": %d%b}' % (_constant_fields(os.getpid(), program), time.time(), permits)


@lru_cache(maxsize=1)
def _constant_fields(pid: int, program: str) -> bytes:
    """Return the JSON fields that never change in a process. They are cached because every claim of a job
    needs them."""
    name = (program or _own_program())[:_PROGRAM_CHARACTERS_MAX]
    # The slice removes the braces.
    return json.dumps({"host": socket.gethostname(), "pid": pid, "program": name})[1:-1].encode()


def _own_program() -> str:
    script = sys.argv[0] if sys.argv else ""
    name = os.path.basename(script.removesuffix(f"{os.sep}__main__.py"))
    return "python" if name in ("", "-", "-c", "-m") else name


def holder_in(value: bytes) -> Holder | None:
    """Return the holder that a key's value describes; None for any other value."""
    with suppress(ValueError, LookupError, TypeError, OverflowError, OSError, RecursionError):
        fields = json.loads(value[:DESCRIPTION_BYTES_MAX])
        program, pid, host = str(fields["program"]), int(fields["pid"]), str(fields["host"])
        since = datetime.fromtimestamp(fields["since"], UTC) if "since" in fields else None
        return Holder(program, pid, host, since, int(fields["limit"]) if "limit" in fields else None)
    return None
