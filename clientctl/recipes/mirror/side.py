"""One of the two clusters of a mirror."""

from collections.abc import Awaitable, Callable

import trio

from clientctl.client import Client
from clientctl.config import MirrorLimits
from clientctl.errors import InvalidRequest, KeyValueError


class Side:
    """A cluster's client, and whether that cluster is currently available. `say` reports each change of
    availability, in a message that calls the cluster `name`."""

    def __init__(self, name: str, client: Client, limits: MirrorLimits, say: Callable[[str], None]) -> None:
        self.client = client
        self._name = name
        self._limits = limits
        self._say = say
        self._has_answered = False
        self._is_unavailable = False

    async def retry[Value](self, call: Callable[[], Awaitable[Value]]) -> Value:
        """Repeat a call until it succeeds. Raises `InvalidRequest` if the cluster rejects it.

        Until the cluster has answered once, any failure is raised, because its address is probably wrong.
        """
        pause_s = self._limits.pause_min_s
        while True:
            try:
                value = await call()
                break
            except KeyValueError as error:
                if isinstance(error, InvalidRequest) or not self._has_answered:
                    raise
                if not self._is_unavailable:
                    self._say(f"the {self._name} is unavailable; retrying: {error.text}")
                self._is_unavailable = True
            await trio.sleep(pause_s)
            pause_s = min(pause_s * 2, self._limits.pause_max_s)
        if self._is_unavailable:
            self._say(f"the {self._name} is available again")
        self._has_answered, self._is_unavailable = True, False
        return value
