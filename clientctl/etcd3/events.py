"""python-etcd3's events. Attributes are the fields of the key, or with the prefix `prev_`, of its previous
version."""

from typing import Any

from raftd.shared.pb import kv_pb2


class Event:
    """The base class of `PutEvent` and `DeleteEvent`."""

    def __init__(self, event: kv_pb2.Event) -> None:
        self.key = event.kv.key
        self._event = event

    def __getattr__(self, name: str) -> Any:
        if name.startswith("prev_"):
            return getattr(self._event.prev_kv, name.removeprefix("prev_"))
        return getattr(self._event.kv, name)

    def __repr__(self) -> str:
        return f"<{self}>"

    def __str__(self) -> str:
        return f"{type(self).__name__} key={self.key!r} value={self.value!r}"


class PutEvent(Event):
    """A key has a new version."""


class DeleteEvent(Event):
    """A key was deleted."""


def new_event(event: kv_pb2.Event) -> Event:
    return (DeleteEvent if event.type == kv_pb2.Event.DELETE else PutEvent)(event)
