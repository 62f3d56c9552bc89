"""Tracks the next revision that a watch must see, across failovers.

Because the position is kept here and not in the stream, no event is lost or duplicated, even if the next
server lags behind the previous one. This module does no I/O.
"""

from raftd.shared.pb.kv_pb2 import Event
from raftd.shared.pb.rpc_pb2 import WatchCreateRequest, WatchResponse

ALL_WATCHES = -1
"""The watch id of a response that is addressed to all watches on a stream."""


class WatchPosition:
    """The resume point of a watch. `next_revision` is the first revision not seen yet. For a watch without a
    start revision, it is 0 until a server has created the watch. `cluster_id` is the lineage that it refers
    to; 0 if that is not known."""

    def __init__(self, request: WatchCreateRequest) -> None:
        self.request = request
        self.next_revision = request.start_revision
        self.cluster_id = 0
        self._fragments: list[Event] = []

    def create_request(self, watch_id: int) -> WatchCreateRequest:
        """Return the request that resumes the watch on the next server."""
        request = WatchCreateRequest()
        request.CopyFrom(self.request)
        request.start_revision = self.next_revision
        request.watch_id = watch_id
        return request

    def created(self, revision: int) -> None:
        """Record that a server created the watch at `revision`."""
        if self.next_revision == 0:
            self.next_revision = revision + 1

    def take(self, response: WatchResponse) -> WatchResponse | None:
        """Return the unseen events or the progress notification in `response`, or None if it has nothing new.

        Fragments are buffered until the last one arrives, so that a revision's events are returned together.
        """
        if not response.events and not response.fragment and not self._fragments:
            return self._take_progress(response)
        self._fragments.extend(response.events)
        if response.fragment:
            return None
        unseen = [event for event in self._fragments if event.kv.mod_revision >= self.next_revision]
        self._fragments = []
        if not unseen:
            return None
        self.next_revision = unseen[-1].kv.mod_revision + 1
        if len(unseen) == len(response.events):
            return response
        return WatchResponse(header=response.header, watch_id=response.watch_id, events=unseen)

    def lost(self) -> None:
        """Discard buffered fragments after the stream is lost. The next server resends their events."""
        self._fragments = []

    def _take_progress(self, response: WatchResponse) -> WatchResponse | None:
        # This server lags behind what the watch has seen already.
        if response.header.revision + 1 < self.next_revision:
            return None
        # etcd before 3.4.25 may answer a progress request ahead of events that it has not sent yet. So such a
        # response is returned, but does not advance the watch.
        if response.watch_id != ALL_WATCHES:
            self.next_revision = response.header.revision + 1
            if not self.request.progress_notify:
                return None  # a resume point, which the program has not asked for
        return response
