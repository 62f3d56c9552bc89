"""python-etcd3's watches: iterators, and callbacks that run on their own threads."""

import itertools
import logging
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import trio

from clientctl.arguments.durations import Duration, timeout_of
from clientctl.errors import ClientClosed, KeyValueError
from clientctl.etcd3.events import Event, new_event
from clientctl.etcd3.exceptions import WatchTimedOut, translated
from clientctl.etcd3.utils import to_bytes
from clientctl.requests import Data
from clientctl.sync import Client
from raftd.shared.pb.rpc_pb2 import ResponseHeader, WatchCreateRequest
from raftd.shared.pb.rpc_pb2 import WatchResponse as ServerResponse

_log = logging.getLogger(__name__)


class WatchResponse:
    """The events and `header` of one response."""

    def __init__(self, header: ResponseHeader, events: Sequence[Event]) -> None:
        self.header = header
        self.events = events


Callback = Callable[[Any], object]
"""Receives each `WatchResponse`, and finally the exception if the watch fails."""


class Watch:
    """A watch that the server has created or rejected. Responses beyond the client's buffer stay on the
    server until the reader catches up."""

    def __init__(self, client: Client, request: WatchCreateRequest, timeout: Duration | None) -> None:
        """Create the watch within `timeout` seconds, or raise WatchTimedOut."""
        self._client = client
        self._is_closed = False
        self._thread, self._on_trio = client.thread, client.on_trio
        self._thread.wait(partial(self._begin, request, timeout_of(timeout)))

    async def _begin(self, request: WatchCreateRequest, timeout: float) -> None:
        self._watch = self._on_trio.watch_request(request)
        with trio.move_on_after(timeout):
            with suppress(KeyValueError):  # `receive` raises it again
                await self._watch.__aenter__()
            return
        raise WatchTimedOut

    def receive(self, timeout: Duration | None = None) -> WatchResponse | None:
        """Return the next response, or None if the watch or its client was closed. Raises the error that
        ended the watch on the server, or WatchTimedOut after `timeout` seconds."""
        try:
            with translated():
                response = self._thread.wait(partial(self._receive, timeout_of(timeout)))
        except trio.ClosedResourceError, ClientClosed:
            if self._is_closed or self._thread.was_closed_on_purpose:
                return None
            raise
        return WatchResponse(response.header, [new_event(event) for event in response.events])

    async def _receive(self, timeout: float) -> ServerResponse:
        with trio.move_on_after(timeout):
            return await self._watch.receive()
        raise WatchTimedOut

    def __iter__(self) -> Iterator[WatchResponse]:
        if not self._is_closed:
            self._thread.check_open()  # only a loop that is running when the client closes ends quietly
        while (response := self.receive()) is not None:
            yield response

    def call(self, callback: Callback) -> None:
        """Call `callback` with each response until the watch ends."""
        while True:
            response: WatchResponse | Exception | None
            try:
                response = self.receive()
            except Exception as error:  # passed to the callback
                response = error
            if response is None:
                return
            try:
                callback(response)
            except Exception:  # a failing callback must not end the watch
                _log.exception("a watch callback failed")
            if isinstance(response, Exception):
                return

    def close(self) -> None:
        self._is_closed = True
        self._thread.call_soon(self._watch.close)


class Watcher:
    """All watches of one client. `timeout` limits the creation of each watch, in seconds."""

    def __init__(self, client: Client, timeout: Duration | None) -> None:
        self._client = client
        self._timeout = timeout
        self._watches: dict[int, Watch] = {}
        self._ids = itertools.count(1)

    def begin(
        self,
        key: Data,
        range_end: Data | None = None,
        start_revision: int | None = None,
        progress_notify: bool = False,
        filters: Sequence[WatchCreateRequest.FilterType.ValueType] | None = None,
        prev_kv: bool = False,
    ) -> Watch:
        """Start a watch. Raises WatchTimedOut."""
        request = WatchCreateRequest(
            key=to_bytes(key),
            range_end=to_bytes(range_end or b""),
            start_revision=start_revision or 0,
            progress_notify=progress_notify,
            filters=filters,
            prev_kv=prev_kv,
        )
        return Watch(self._client, request, self._timeout)

    def add_callback(self, key: Data, callback: Callback, **options: Any) -> int:
        """Start a watch that calls `callback`, with the arguments of `begin`, and return its id. Raises
        WatchTimedOut."""
        watch = self.begin(key, **options)
        watch_id = next(self._ids)
        self._watches[watch_id] = watch

        def call() -> None:
            try:
                watch.call(callback)
            finally:
                self._watches.pop(watch_id, None)

        try:
            threading.Thread(target=call, name="etcd3-watch", daemon=True).start()
        except RuntimeError:  # no thread can be started, so the caller gets no id to cancel
            self.cancel(watch_id)
            raise
        return watch_id

    def cancel(self, watch_id: int) -> None:
        """Cancel a watch. Unknown ids are ignored."""
        watch = self._watches.pop(watch_id, None)
        if watch is not None:
            watch.close()
