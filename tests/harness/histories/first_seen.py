"""When each revision was first known to a client. This ties the order of revisions to real time."""

import math
from bisect import bisect_left
from itertools import pairwise

from raftd.shared.pb.rpc_pb2 import LeaseRevokeRequest
from tests.harness.histories.model import KEY_REQUESTS
from tests.harness.histories.records import History


class FirstSeen:
    """A revision is known once an answer or a watch has shown it, or a later one."""

    def __init__(self, history: History) -> None:
        self._known_at: dict[int, float] = {}
        for call in history.calls:
            if call.response is not None and isinstance(call.request, (KEY_REQUESTS, LeaseRevokeRequest)):
                self._note(call.response.header.revision, call.ended)
        for watch in history.watches:
            for delivery in watch.deliveries:
                self._note(delivery.progress, delivery.at)
                for event in delivery.events:
                    self._note(event.kv.mod_revision, delivery.at)
        self._revisions = sorted(self._known_at)
        for later, revision in pairwise(reversed(self._revisions)):
            self._note(revision, self._known_at[later])

    def known_at(self, revision: int) -> float:
        at = bisect_left(self._revisions, revision)
        return self._known_at[self._revisions[at]] if at < len(self._revisions) else math.inf

    def _note(self, revision: int, time: float) -> None:
        self._known_at[revision] = min(time, self._known_at.get(revision, math.inf))
