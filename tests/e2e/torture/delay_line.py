"""Holds frames back, without the kernel's netem: `links` sends them to a tap, and this returns them later."""

import fcntl
import os
import struct
from collections.abc import Callable, Sequence

import trio

from bench.clusters.netns import run_tool

TAP = "delay"
TUNSETIFF, IFF_TAP, IFF_NO_PI = 0x400454CA, 0x0002, 0x1000
FRAME_BYTES_MAX = 1 << 16

Delays = Callable[[], Sequence[float]]
"""Returns for one frame after how many seconds each of its copies continues."""


class DelayLine:
    """A port of the bridge in the namespace `hub`, where this process must be."""

    def __init__(self, hub: str) -> None:
        self.delays: Delays = lambda: [0.0]
        self.frames = 0
        self._tap = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        fcntl.ioctl(self._tap, TUNSETIFF, struct.pack("16sH22x", TAP.encode(), IFF_TAP | IFF_NO_PI))
        # A bridge takes the lowest address of its ports, and must keep the one that it has.
        run_tool("ip", "-n", hub, "link", "set", TAP, "address", "fe:ff:ff:ff:ff:ff", "master", "br0")
        silent = ("learning", "off", "flood", "off", "mcast_flood", "off", "bcast_flood", "off")
        run_tool("ip", "-n", hub, "link", "set", TAP, "up", "type", "bridge_slave", *silent)

    async def run(self) -> None:
        async with trio.lowlevel.FdStream(self._tap) as tap, trio.open_nursery() as nursery:
            while True:
                frame = await tap.receive_some(FRAME_BYTES_MAX)
                self.frames += 1
                for delay_s in self.delays():
                    nursery.start_soon(self._send, frame, delay_s)

    async def _send(self, frame: bytes, delay_s: float) -> None:
        await trio.sleep(delay_s)
        os.write(self._tap, frame)
