"""Lets tasks wait for a condition that changes with every request, and is hardly ever waited for."""

import trio


class Waiters:
    """A `trio.lowlevel.ParkingLot` whose `unpark` stays in compiled code while nobody is parked."""

    def __init__(self) -> None:
        self._lot = trio.lowlevel.ParkingLot()
        self._may_have_any = False

    async def park(self) -> None:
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
