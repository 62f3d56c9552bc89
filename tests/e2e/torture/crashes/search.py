"""Follows the lives of one store, and opens what a power loss may leave at each sync and promise.

Each life but the first begins at a random point of the one before, after a power loss or after a SIGKILL,
which leaves unsynced blocks in the page cache. So recoveries are interrupted too.
"""

import pickle
import subprocess
import sys
from collections import Counter
from pathlib import Path
from random import Random

from raftd.store.files.directory import LOCK_FILE, READERS_SUFFIX
from tests.e2e.torture.crashes.promises import Promises
from tests.e2e.torture.crashes.recovery import check_recovery
from tests.e2e.torture.disk import Disk, Image, lay_out
from tests.e2e.torture.hardware import Hardware
from tests.e2e.torture.trace import Kind, Record
from tests.support.kv.directories import ROOT

STEPS_PER_LIFE = 6
LOSSES = {Kind.SYNC: 3, Kind.SYNC_LAST_WRITE: 2, Kind.REMARK: 1}
"""Power losses tried in each such call. One in a sync can leave whatever one in the writes before it can."""
LIFE_TIMEOUT_S = 300
KILL_CHANCE = 0.6
SYNCS = (Kind.SYNC, Kind.SYNC_LAST_WRITE)


class BrokenPromise(Exception):
    """The text says where, and names a copy of the directory."""


class Search:
    """`counts` has the distinct states that were opened, and the lives by their end."""

    def __init__(self, library: Path, folder: Path, seed: int) -> None:
        self.counts: Counter[str] = Counter()
        self._folder, self._random = folder, Random(seed)
        self._hardware = Hardware(library, folder / "data")
        self._disk = Disk({})
        self._promises: Promises | None = None
        self._opened: dict[int, Promises | None] = {}
        self._story = [f"seed {seed}"]

    def add_life(self) -> None:
        """Raises BrokenPromise."""
        records = self._live()
        end = self._random.choice([at for at, record in enumerate(records) if record.kind in SYNCS])
        for at, record in enumerate(records[: end + 1]):
            if record.kind is Kind.REMARK:
                self._promises = pickle.loads(record.data)
            for _ in range(LOSSES.get(record.kind, 0)):
                self._lose_power(f"power loss in call {at}, {record.kind.name} {record.name}")
            if at < end:
                self._disk.follow(record)
        how = "SIGKILL" if self._random.random() < KILL_CHANCE else "power loss"
        if how != "SIGKILL":
            self._disk = Disk(self._disk.after_power_loss(self._random))
        self._story.append(f"{how} in call {end}, the sync of {records[end].name or 'the directory'}")
        self.counts[f"lives ended by {how}"] += 1

    def _live(self) -> list[Record]:
        hardware = self._hardware
        lay_out(self._disk.cached(), hardware.directory)
        arguments = map(str, (hardware.directory, hardware.trace, self._random.random(), STEPS_PER_LIFE))
        command = [*hardware.prefix, sys.executable, "-m", "tests.e2e.torture.crashes.life", *arguments]
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=LIFE_TIMEOUT_S)
        if done.returncode:
            raise self._broken(self._disk.cached(), f"the next life fails: {done.stderr}")
        records, disk = list(hardware.take_trace()), Disk(self._disk.cached())
        for record in records:
            disk.follow(record)
        real = {path.name: path.read_bytes() for path in hardware.directory.iterdir()}
        assert _content(real) == _content(disk.cached()), "the trace lacks a change of the directory"
        return records

    def _lose_power(self, where: str) -> None:
        image = self._disk.after_power_loss(self._random)
        digest = hash(_content(image))
        if digest not in self._opened:
            self.counts["states"] += 1
        elif self._opened[digest] is self._promises:
            return
        self._opened[digest] = self._promises
        lay_out(image, self._folder / "opened")
        try:
            check_recovery(self._folder / "opened", self._promises)
        except Exception as error:
            raise self._broken(image, f"{where}: {error!r}") from error

    def _broken(self, image: Image, what: str) -> BrokenPromise:
        kept = self._folder / "broken"
        lay_out(image, kept)
        return BrokenPromise("\n".join([what, *self._story, str(self._promises), f"the files are in {kept}"]))


def _content(image: Image) -> frozenset[tuple[str, bytes]]:
    """Return the files without the locks, which no start reads."""
    locks = (LOCK_FILE, READERS_SUFFIX)
    return frozenset((name, content) for name, content in image.items() if not name.endswith(locks))
