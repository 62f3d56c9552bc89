"""Watches that record all their events: one for the whole run, and many for a few seconds each."""

from contextlib import suppress
from random import Random

import grpc
import trio

from clientctl.client import Client
from clientctl.connection.link import WATCH
from clientctl.errors import Compacted, KeyValueError
from raftd.shared import errors
from raftd.shared.pb import rpc_pb2 as rpc
from tests.e2e.torture.clients import Stock
from tests.e2e.torture.report import Report
from tests.e2e.torture.requests import ALL_KEYS, KEYS, PAST_REVISIONS_MAX
from tests.harness.histories.records import Delivery, Watch
from tests.harness.histories.revisions import EMPTY_REVISION

WATCH_S = 12.0
PAUSE_S = 0.5


class Watchers:
    """`revision` is the one up to which the report has all events."""

    def __init__(self, report: Report, random: Random) -> None:
        self._report, self._random = report, random
        self.revision = EMPTY_REVISION

    async def witness(self, client: Client) -> None:
        """Collect all events of the store."""
        request = rpc.WatchCreateRequest(**ALL_KEYS, start_revision=EMPTY_REVISION + 1)
        async with client.watch_request(request) as watch:
            noted = self._begin("witness", request, watch.created_revision)
            while True:
                response = await watch.receive()
                self._note(noted, response)
                for event in response.events:
                    self._report.events.append(event)
                    self.revision = event.kv.mod_revision

    async def by_library(self, name: str, client: Client) -> None:
        while True:
            request = self._request()
            try:
                with trio.move_on_after(WATCH_S), suppress(Compacted):
                    async with client.watch_request(request) as watch:
                        noted = self._begin(name, request, watch.created_revision)
                        while True:
                            self._note(noted, await watch.receive())
            except KeyValueError as error:
                if errors.PERMISSION_DENIED_ERROR.text not in error.text:
                    raise
                await trio.sleep(PAUSE_S)  # Its user has no role at the moment.

    async def by_grpcio(self, channels: dict[str, Stock]) -> None:
        """Watch at one server after the other. No library hides gaps or repetitions here."""
        while True:
            name, request = self._random.choice(list(channels)), self._request()
            sent = iter([rpc.WatchRequest(create_request=request)])
            stream = channels[name].method(WATCH["Watch"])(sent, timeout=WATCH_S)
            try:
                while response := await trio.to_thread.run_sync(next, stream, None, abandon_on_cancel=True):
                    if response.canceled:
                        break
                    if response.created:
                        noted = self._begin(name, request, response.header.revision)
                    else:
                        self._note(noted, response)
            except grpc.RpcError:
                pass  # Its time is over, or its server gone.
            finally:
                stream.cancel()
            await trio.sleep(PAUSE_S)

    def _request(self) -> rpc.WatchCreateRequest:
        past = max(EMPTY_REVISION, self.revision - self._random.randrange(PAST_REVISIONS_MAX))
        return rpc.WatchCreateRequest(
            **self._random.choice([ALL_KEYS, {"key": self._random.choice(KEYS)}]),
            start_revision=self._random.choice([0, past]),
            prev_kv=self._random.choice([False, True]),
            progress_notify=True,
        )

    def _begin(self, name: str, request: rpc.WatchCreateRequest, created_revision: int) -> Watch:
        noted = Watch(name, request.key, request.range_end, request.start_revision or created_revision + 1)
        self._report.history.watches.append(noted)
        return noted

    def _note(self, noted: Watch, response: rpc.WatchResponse) -> None:
        progress = 0 if response.events else response.header.revision
        noted.deliveries.append(Delivery(self._report.now(), response.events, progress))
