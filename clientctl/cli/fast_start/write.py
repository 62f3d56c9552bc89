"""The fast start of `put` and `del`: one write in its own session, without click, Trio or protobuf's classes.

The write gets a sequence number like any other. If no result arrives, the full client resumes the session and
retries under the same number, so the write is executed only once.
"""

import time
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Any, Final

import msgpack

from clientctl.arguments.key_ranges import key_range
from clientctl.cli.fast_start.arguments import read_arguments
from clientctl.cli.fast_start.call import BlockingConnection, connect_to_first
from clientctl.cli.fast_start.limits import FAST_START_CLOSE_S
from clientctl.cli.fast_start.unanswered import Unanswered
from clientctl.cli.output.streams import DONE, Interrupted, write
from raftd.shared.encoding.protobuf_wire import encoded, fields_of
from raftd.shared.limits import REQUEST_BYTES_MAX
from raftd.shared.metadata import RELAY_COMMANDS
from raftd.shared.outcomes import Outcome
from raftd.shared.session.kinds import Kind

if TYPE_CHECKING:
    from clientctl.cli.settings import Settings

_FIRST: Final = 1
"""The sequence number of a session's first command."""


class _NotDone(Exception):
    """The server rejected the write's only attempt, so nothing changed."""


def put(arguments: Sequence[str], variables: Mapping[str, str]) -> int | None:
    """Run the command if it is a plain `put KEY VALUE`, and return its exit status.

    Returns None, without having changed anything, if anything is unusual. Raises `Unanswered`, `Interrupted`
    and `NotShown`.
    """
    given = read_arguments(arguments, variables, "put", {})
    if given is None or len(given.words) != 2 or given.settings.write_out != "simple":
        return None
    key, value = (word.encode("utf-8", "surrogateescape") for word in given.words)
    if execute(given.settings, Kind.PUT, encoded([(1, key), (2, value)])) is None:
        return None
    write(b"OK\n")
    return DONE


def delete(arguments: Sequence[str], variables: Mapping[str, str]) -> int | None:
    """Like `put`, for a `del` of a key or a prefix, without --prev-kv."""
    given = read_arguments(arguments, variables, "del", {"--prefix": False})
    if given is None or len(given.words) != 1 or given.settings.write_out != "simple":
        return None
    start, end = key_range(given.words[0], None, prefix="--prefix" in given.flags, from_key=False)
    reply = execute(given.settings, Kind.DELETE_RANGE, encoded([(1, start), (2, end)]))
    if reply is None:
        return None
    write(b"%d\n" % int(dict(fields_of(reply)).get(2, 0)))
    return DONE


def execute(settings: "Settings", kind: Kind, request: bytes) -> bytes | None:
    """Execute one command in a new session, and return the serialized reply.

    Returns None if it was certainly not done. Raises `Unanswered` and `Interrupted`.
    """
    if len(request) > REQUEST_BYTES_MAX:
        return None
    session = 0
    reply = None
    # The full client will run into the same problem, and handle it properly.
    with suppress(OSError, ValueError):
        try:
            with closing(connect_to_first(settings)) as stream:
                # For one write, a hop through a follower costs less than a connection to the leader.
                stream.begin("/raftd.session.Session/Stream", (RELAY_COMMANDS, "true"))
                stream.allow()
                registered = _result(stream, 0, _FIRST, Kind.REGISTER, b"")
                if registered is None:
                    return None
                session = int(dict(fields_of(registered)).get(1, 0))
                stream.allow()
                reply = _result(stream, session, _FIRST, kind, request)
                if reply is not None:
                    # Close the session, so that the server need not wait for it to expire.
                    stream.allow(FAST_START_CLOSE_S)
                    _result(stream, session, _FIRST + 1, Kind.CLOSE, b"")
        except _NotDone:
            return None
        except KeyboardInterrupt:
            raise Interrupted.during(writes=True) from None
    if session and reply is None:
        raise Unanswered(session)
    return reply


def _result(
    stream: BlockingConnection, session: int, number: int, kind: Kind, request: bytes
) -> bytes | None:
    """Send a command and return its serialized reply, or None if it failed or its outcome is unknown.

    Raises `_NotDone`, OSError, or ValueError for a malformed response.
    """
    remaining_ms = max(1, int(1000 * (stream.until - time.monotonic())))
    # A Batch with one command.
    batch = (session, number if session else 0, (number,), bytes((kind,)), (request,), (remaining_ms,))
    stream.send(encoded([(1, msgpack.packb([batch]))]))
    while (message := stream.receive()) is not None:
        reply = dict(fields_of(message))
        for its_session, its_number, code, _, body, outcome in _rows(reply.get(1)):
            if (its_session, its_number) == (session, number):
                if outcome == Outcome.NOT_DONE:
                    raise _NotDone
                return bytes(body) if code == 0 and outcome == Outcome.DEFINITE else None
        for its_session, its_numbers, first_revision, header in _rows(reply.get(4)):
            if its_session == session and number in its_numbers:
                revision = first_revision + its_numbers.index(number)
                return bytes(header) + encoded([(1, encoded([(3, revision)]))])
        if 3 in reply:  # not_leader
            return None
    return None


def _rows(packed: int | bytes | None) -> Sequence[tuple[Any, ...]]:
    """Unpack the tuples in a field of `Reply`; see `proto/session.proto`."""
    return msgpack.unpackb(packed) if packed else ()
