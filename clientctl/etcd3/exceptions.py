"""python-etcd3's exceptions, and the mapping from `clientctl.errors` to them."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from clientctl.errors import Compacted, KeyValueError
from raftd.shared import errors


class Etcd3Exception(Exception):
    """The base class of all exceptions in this package."""


class WatchTimedOut(Etcd3Exception):
    """No event arrived in time."""


class InternalServerError(Etcd3Exception):
    """The server reported an internal error."""


class ConnectionFailedError(Etcd3Exception):
    """No server can be reached, or the outcome is unknown because the connection was lost."""


class ConnectionTimeoutError(Etcd3Exception):
    """No response arrived in time. A write may have happened."""


class PreconditionFailedError(Etcd3Exception):
    """The server rejects the request in its current state."""


class RevisionCompactedError(Etcd3Exception):
    """The requested events were compacted; `compacted_revision` is the oldest remaining revision."""

    def __init__(self, compacted_revision: int) -> None:
        super().__init__(f"compacted up to revision {compacted_revision}")
        self.compacted_revision = compacted_revision


_BY_CODE = {
    errors.INTERNAL: InternalServerError,
    errors.UNAVAILABLE: ConnectionFailedError,
    errors.DEADLINE_EXCEEDED: ConnectionTimeoutError,
    errors.FAILED_PRECONDITION: PreconditionFailedError,
}


@contextmanager
def translated() -> Iterator[None]:
    """Translate client errors raised in the block into python-etcd3's exceptions."""
    try:
        yield
    except KeyValueError as error:
        raise translation(error) from error


def translation(error: KeyValueError) -> Exception:
    """Return the python-etcd3 exception for an error."""
    if isinstance(error, Compacted):
        return RevisionCompactedError(error.compact_revision)
    kind = _BY_CODE.get(error.code)
    return _refusal(error) if kind is None else kind(str(error))


def _refusal(error: KeyValueError) -> Exception:
    """Mimic the `grpc.RpcError` that python-etcd3 leaks for other codes. A program that catches it has
    already imported grpc."""
    grpc: Any = sys.modules.get("grpc")
    if grpc is None:
        return Etcd3Exception(str(error))

    class Refusal(Etcd3Exception, grpc.RpcError):  # type: ignore[misc]
        """The server rejected the request."""

        def code(self) -> object:
            return next(code for code in grpc.StatusCode if code.value[0] == error.code)

        def details(self) -> str:
            return error.text

    return Refusal(str(error))
