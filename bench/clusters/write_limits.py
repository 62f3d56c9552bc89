"""Limits each node's writes as a cloud's volume does, with the kernel's I/O throttle. It needs root."""

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from bench.clusters.cluster_under_test import ClusterFailed

BYTES_PER_S: Final = 125 << 20
"""The baseline of EBS gp3."""


class WriteLimits:
    """Control groups that limit the writes to a directory's disk. Close it after their processes have
    ended."""

    def __init__(self, directory: Path, writes_per_s: int, system: Path = Path("/sys")) -> None:
        """Raises ClusterFailed if the limits cannot be set here."""
        number = directory.stat().st_dev
        device = (system / f"dev/block/{os.major(number)}:{os.minor(number)}").resolve()
        if not device.exists():
            raise ClusterFailed(f"--write-iops needs a directory on a disk, but {directory} is not on one")
        # The kernel throttles whole disks, so for a partition, take the number of its disk.
        disk = ((device.parent if (device / "partition").exists() else device) / "dev").read_text().strip()
        self._root = system / "fs/cgroup"
        self._settings = {"io.max": f"{disk} wbps={BYTES_PER_S} wiops={writes_per_s}"}
        if (self._root / "blkio").is_dir():  # cgroup v1
            self._root /= "blkio"
            self._settings = {
                "blkio.throttle.write_bps_device": f"{disk} {BYTES_PER_S}",
                "blkio.throttle.write_iops_device": f"{disk} {writes_per_s}",
            }
        if not os.access(self._root, os.W_OK):
            raise ClusterFailed("--write-iops needs root")
        self._groups: list[Path] = []

    def apply_to(self, pids: Iterable[int]) -> None:
        """Give each process a limit of its own. Raises ClusterFailed."""
        try:
            for pid in pids:
                group = self._root / f"raftd-bench-{pid}"
                group.mkdir()
                self._groups.append(group)
                for name, value in {**self._settings, "cgroup.procs": str(pid)}.items():
                    (group / name).write_text(value)
        except OSError as error:
            raise ClusterFailed(f"--write-iops needs the I/O controller in {self._root}: {error}") from None

    def close(self) -> None:
        for group in self._groups:
            with suppress(OSError):
                group.rmdir()
