"""Watches of python-etcd3: iterators, and callbacks on threads of their own."""

import logging
import math
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import trio

from clientctl.errors import ClientClosed, KeyValueError
from clientctl.etcd3.events import Event, new_event
from clientctl.etcd3.exceptions import WatchTimedOut, translated
from clientctl.etcd3.utils import to_bytes
from clientctl.requests import Data
from clientctl.sync import Client
from raftd.shared.pb.rpc_pb2 import ResponseHeader, WatchCreateRequest
from raftd.shared.pb.rpc_pb2 import WatchResponse as Future

_log = logging.getLogger(__name__)


class WatchResponse:
    """The events of one answer, and its `header`."""

    def __init__(self, header: ResponseHeader, events: Sequence[Event]) -> None:
        self.header = header
        self.events = events


Callback = Callable[[Any], object]
"""Gets each `WatchResponse`, and at last perhaps the exception that has ended the watch."""


class Watch:
    """A watch that the server has begun, or refused. More answers than the client holds for it wait at the
    server until they are taken."""

    def __init__(self, client: Client, request: WatchCreateRequest, timeout: float | None) -> None:
        """`timeout` is the time in which it must begin, in seconds. Raises WatchTimedOut."""
        self._client = client
        self._thread, self._on_trio = client.thread, client.on_trio
        self._thread.wait(partial(self._begin, request, math.inf if timeout is None else timeout))

    async def _begin(self, request: WatchCreateRequest, timeout: float) -> None:
        self._watch = self._on_trio.watch_request(request)
        with trio.move_on_after(timeout):
            with suppress(KeyValueError):  # `receive` raises it again
                await self._watch.__aenter__()
            return
        raise WatchTimedOut

    def receive(self, timeout: float | None = None) -> WatchResponse | None:
        """Return the next answer, or None if the watch or its client was closed. Raises what has ended the
        watch at the server, and WatchTimedOut after `timeout` seconds."""
        try:
            with translated():
                answer = self._thread.wait(partial(self._receive, math.inf if timeout is None else timeout))
        except (trio.ClosedResourceError, ClientClosed):
            return None
        return WatchResponse(answer.header, [new_event(event) for event in answer.events])

    async def _receive(self, timeout: float) -> Future:
        with trio.move_on_after(timeout):
            return await self._watch.receive()
        raise WatchTimedOut

    def __iter__(self) -> Iterator[WatchResponse]:
        while (response := self.receive()) is not None:
            yield response

    def call(self, callback: Callback) -> None:
        """Call `callback` with all answers, until the watch ends."""
        while True:
            response: WatchResponse | Exception | None
            try:
                response = self.receive()
            except Exception as error:  # what has ended the watch is for the callback
                response = error
            if response is None:
                return
            try:
                callback(response)
            except Exception:  # the next answer may suit it
                _log.exception("the callback of a watch has failed")
            if isinstance(response, Exception):
                return

    def close(self) -> None:
        self._thread.call_soon(self._watch.close)


class Watcher:
    """All watches of one client. `timeout` is the time in which a watch must begin, in seconds."""

    def __init__(self, client: Client, timeout: float | None) -> None:
        self._client = client
        self._timeout = timeout
        self._watches: dict[int, Watch] = {}
        self._last_id = 0

    def begin(
        self,
        key: Data,
        range_end: Data | None = None,
        start_revision: int | None = None,
        progress_notify: bool = False,
        filters: Sequence[WatchCreateRequest.FilterType.ValueType] | None = None,
        prev_kv: bool = False,
    ) -> Watch:
        """Begin a watch. Raises WatchTimedOut."""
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
        """Begin a watch with the arguments of `begin`, and return its id. Raises WatchTimedOut."""
        watch = self.begin(key, **options)
        self._last_id += 1
        self._watches[self._last_id] = watch
        threading.Thread(target=watch.call, args=(callback,), name="etcd3-watch", daemon=True).start()
        return self._last_id

    def cancel(self, watch_id: int) -> None:
        """End a watch. Nothing happens if there is none."""
        watch = self._watches.pop(watch_id, None)
        if watch is not None:
            watch.close()
