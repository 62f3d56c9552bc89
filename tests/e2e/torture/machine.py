"""One node or proxy with its disk and clock."""

import json
import signal
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path
from random import Random

import trio

from bench.clusters import process
from bench.clusters.cluster_under_test import address
from bench.clusters.records import NodeRecord, ProxyRecord
from raftd.store.files.directory import FENCE_FILE
from tests.e2e.torture.disk import Disk, Image, lay_out
from tests.e2e.torture.hardware import Hardware
from tests.support.programs import environment_of

USUAL_SYNC_US = 1000


class Machine:
    """`may_end` is true while a fault gives the process a reason to end, `has_lost_data` once a fault has
    taken what was synced. It runs the code in `packages`, or else this checkout."""

    def __init__(
        self, record: NodeRecord | ProxyRecord, namespace: Sequence[str], library: Path, packages: Path | None
    ) -> None:
        self.record, self.name, self.address = record, record.name, address(record)
        self.log = Path(record.log)
        self.logged: list[dict] = []
        self._read_bytes = 0
        self._hardware = Hardware(library, self.log.with_suffix(""))
        self.controls = self._hardware.controls
        self.controls.sync_delay_us = USUAL_SYNC_US
        self.disk = Disk({})
        self.may_end = False
        self.has_lost_data = False
        self._runtime = self.log.with_suffix(".run")
        self._runtime.mkdir()
        self._namespace = namespace
        self.packages = packages
        self.child: subprocess.Popen[bytes] | None = None

    @property
    def runs(self) -> bool:
        return self.child is not None and self.child.poll() is None

    def start(self) -> None:
        """Start on the files as the trace has them: a kill may have come between a write and its record."""
        self._lay_out()
        variables = {
            "RUNTIME_DIRECTORY": self._runtime,
            **(environment_of(self.packages) if self.packages else {}),
        }
        prefix = (*self._namespace, *self._hardware.prefix, *(f"{it}={variables[it]}" for it in variables))
        self.child = process.start(self.record.argv, self.log, prefix=prefix)
        self.may_end = False

    def image(self) -> Image:
        """Return the files of a process that has ended."""
        return self.disk.cached()

    def _lay_out(self) -> None:
        lay_out(self.disk.cached(), self._hardware.directory)

    def end(self, number: signal.Signals = signal.SIGKILL) -> None:
        self.may_end = True
        self.child.send_signal(number)

    async def until_ended(self) -> None:
        """Wait for the end of the process, and bring `disk` up to date."""
        await process.wait(self.child)
        await trio.to_thread.run_sync(self._follow_trace)

    def reboot_with(self, image: Image) -> None:
        """Let the next start find these files. The mark of a storage error counts until a reboot only."""
        self.disk = Disk({name: content for name, content in image.items() if name != FENCE_FILE})
        lay_out({}, self._runtime)

    def lose_power(self, random: Random) -> None:
        self.reboot_with(self.disk.after_power_loss(random))

    def read_log(self) -> list[dict]:
        """Return the whole lines that are new, and add them to `logged`."""
        with self.log.open("rb") as log:
            log.seek(self._read_bytes)
            lines = [line for line in log if line.endswith(b"\n")]
        self._read_bytes += sum(map(len, lines))
        news = list(map(_parsed, lines))
        self.logged += news
        return news

    def _follow_trace(self) -> None:
        for record in self._hardware.take_trace():
            self.disk.follow(record)


class UntracedMachine(Machine):
    """For loads whose writes are too many to record. A power loss keeps all that was written."""

    def __init__(self, *arguments) -> None:
        super().__init__(*arguments)
        self.controls.is_untraced = 1

    def image(self) -> Image:
        return {path.name: path.read_bytes() for path in self._hardware.directory.iterdir()}

    def _lay_out(self) -> None:
        self._hardware.directory.mkdir(exist_ok=True)

    def reboot_with(self, image: Image) -> None:
        # The old files go when the run ends: freeing their blocks would hold up the other machines' syncs.
        self._hardware.directory.rename(tempfile.mkdtemp(dir=self.log.parent))
        lay_out(image, self._hardware.directory)
        self.lose_power(Random())

    def lose_power(self, random: Random) -> None:
        (self._hardware.directory / FENCE_FILE).unlink(missing_ok=True)
        lay_out({}, self._runtime)


async def stop(machines: Sequence[Machine], number: signal.Signals = signal.SIGKILL) -> None:
    """End the processes at the same time."""
    for machine in machines:
        machine.end(number)
    for machine in machines:
        await machine.until_ended()


def _parsed(line: bytes) -> dict:
    try:
        return json.loads(line)
    except ValueError:
        return {"event": line.decode(errors="replace")}
