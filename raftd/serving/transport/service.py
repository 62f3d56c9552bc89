"""A gRPC service: the implementation of each of its methods.

A program builds one `Service` per descriptor; `raftd.serving.transport.grpc_server` serves it.
"""

from collections.abc import Awaitable, Callable, Collection, Mapping
from functools import cache, partial
from typing import Any

from google.protobuf.descriptor import MethodDescriptor, ServiceDescriptor

from raftd.shared.errors import UNIMPLEMENTED, Status
from raftd.shared.transport.call import Call, Start
from raftd.shared.transport.method import Method

Handler = Callable[..., Awaitable[Any]]
"""`async (request, call) -> response` for unary methods, `async (request, call) -> None` for server streams,
`async (call) -> response` for client streams and `async (call) -> None` for bidirectional ones."""


class Service:
    """A service's descriptor, and the one implementation of each of its methods, by name.

    The frequent calls are in `starts`, and need no task. Each of the `handlers` runs in a task. Other methods
    return UNIMPLEMENTED. Methods named in `raw` take and return serialized bytes. Those in `waiting` may wait
    without a bound, as for a lock. Streams in `finite` end soon by themselves.
    """

    def __init__(
        self,
        descriptor: ServiceDescriptor,
        handlers: Mapping[str, Handler],
        *,
        raw: Collection[str] = (),
        starts: Mapping[str, Start] | None = None,
        waiting: Collection[str] = (),
        finite: Collection[str] = (),
    ) -> None:
        assert not handlers.keys() & (starts or {}).keys(), "a method has one implementation"
        starts = {name: in_task(handler) for name, handler in handlers.items()} | dict(starts or {})
        unknown = {*starts, *raw, *waiting, *finite}.difference(descriptor.methods_by_name)
        assert not unknown, f"{descriptor.full_name} has no {unknown}"
        self._descriptor = descriptor
        self._raw = raw
        self._waiting = waiting
        self._finite = finite
        self.name = descriptor.full_name
        self.methods: dict[str, tuple[Method, Start]] = {
            method.name: (
                _method_of(method, method.name in raw, method.name in waiting, method.name in finite),
                starts.get(method.name, unimplemented),
            )
            for method in descriptor.methods
        }

    def wrapped(self, wrap: Callable[[Method, Start], Start]) -> Service:
        """Return a copy in which each implementation is replaced by what `wrap` returns for it."""
        starts = {
            name: wrap(method, start)
            for name, (method, start) in self.methods.items()
            if start is not unimplemented
        }
        return Service(
            self._descriptor, {}, raw=self._raw, starts=starts, waiting=self._waiting, finite=self._finite
        )


def in_task(handler: Handler) -> Start:
    """Return an implementation that runs `handler` in a task."""
    return partial(_spawn, handler)


def unimplemented(request: Any, call: Call) -> None:
    raise Status(UNIMPLEMENTED, f"{call.method.path} is not implemented")


def _spawn(handler: Handler, request: Any, call: Call) -> None:
    call.spawn(partial(handler, call) if call.method.client_streaming else partial(handler, request, call))


@cache
def _method_of(descriptor: MethodDescriptor, raw: bool, waits: bool, is_finite: bool) -> Method:
    """Cached, because a proxy builds its services once for each user."""
    return Method.of(descriptor, raw=raw, waits=waits, is_finite=is_finite)
