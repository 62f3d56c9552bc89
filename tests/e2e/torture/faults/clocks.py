"""Wall clocks of single processes that jump, and jump back at the end (hazards 38, 83)."""

from tests.e2e.torture.faults.fault import ANY_MACHINES, Fault, Scene

JUMPS_S = (5, 3600, 20 * 365 * 86_400)
"""The last one leaves the time in which certificates are valid."""


async def clock_ahead(scene: Scene):
    with scene.control("clock_offset_s", scene.random.choice(JUMPS_S)):
        yield


async def clock_behind(scene: Scene):
    with scene.control("clock_offset_s", -scene.random.choice(JUMPS_S)):
        yield


FAULTS = tuple(Fault(act, ANY_MACHINES, tolerated=()) for act in (clock_ahead, clock_behind))
