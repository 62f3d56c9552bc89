"""Tracks the next revision that a watch has to see, over any change of server.

No event is lost or doubled, because the revision is kept here and not in the stream (hazard 41). A server
that is behind the last one shows nothing old again (hazard 40). This module has no I/O.
"""

from raftd.shared.pb.kv_pb2 import Event
from raftd.shared.pb.rpc_pb2 import WatchCreateRequest, WatchResponse

ALL_WATCHES = -1
"""The watch id in a server's answer to all watches of a stream."""


class WatchPosition:
    """`next_revision` is the first one not seen yet. It is 0 for a watch "from now on" until a server has
    begun it.
    """

    def __init__(self, request: WatchCreateRequest) -> None:
        self._request = request
        self.next_revision = request.start_revision
        self._fragments: list[Event] = []

    def create_request(self, watch_id: int) -> WatchCreateRequest:
        """Return the request that has the next server continue the watch."""
        request = WatchCreateRequest()
        request.CopyFrom(self._request)
        request.start_revision = self.next_revision
        request.watch_id = watch_id
        return request

    def created(self, revision: int) -> None:
        """Note that a server has begun the watch while at `revision`."""
        if self.next_revision == 0:
            self.next_revision = revision + 1

    def take(self, response: WatchResponse) -> WatchResponse | None:
        """Return what is new in `response`: events, or the progress of a watch without events. Else None.

        Fragments are collected until the last one, so that the events of a revision are returned together.
        """
        if not response.events and not response.fragment and not self._fragments:
            return self._take_progress(response)
        self._fragments.extend(response.events)
        if response.fragment:
            return None
        fresh = [event for event in self._fragments if event.kv.mod_revision >= self.next_revision]
        self._fragments = []
        if not fresh:
            return None
        self.next_revision = fresh[-1].kv.mod_revision + 1
        if len(fresh) == len(response.events):
            return response
        return WatchResponse(header=response.header, watch_id=response.watch_id, events=fresh)

    def lost(self) -> None:
        """Drop incomplete fragments, because the stream is lost. The next server sends their events again."""
        self._fragments = []

    def _take_progress(self, response: WatchResponse) -> WatchResponse | None:
        if response.header.revision + 1 < self.next_revision:
            return None
        # etcd before 3.4.25 answers a request for progress before events that it has not sent yet. So such an
        # answer is returned, but does not advance the watch.
        if response.watch_id != ALL_WATCHES:
            self.next_revision = response.header.revision + 1
        return response
