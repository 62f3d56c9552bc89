"""How a server's tasks wait until another task or a callback wakes them."""

import trio


class Waiters:
    """A queue of sleeping tasks, like `trio.lowlevel.ParkingLot`.

    Most requests find nobody to wake. This class notices that without leaving compiled code.
    """

    def __init__(self) -> None:
        self._lot = trio.lowlevel.ParkingLot()
        self._may_have_any = False
        """Stays True after a waiter is cancelled, until the next `unpark`."""

    def __len__(self) -> int:
        return len(self._lot) if self._may_have_any else 0

    def __bool__(self) -> bool:
        return self._may_have_any and bool(self._lot)

    async def park(self) -> None:
        """Sleep until woken."""
        self._may_have_any = True
        await self._lot.park()

    def unpark(self, count: int = 1) -> None:
        """Wake the tasks that have waited longest."""
        if self._may_have_any:
            self._lot.unpark(count=count)
            self._may_have_any = bool(self._lot)

    def unpark_all(self) -> None:
        if self._may_have_any:
            self._may_have_any = False
            self._lot.unpark_all()
