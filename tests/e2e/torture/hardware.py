"""Gives one process a disk, a wall clock and a name server that can fail, by the library in `hardware.c`."""

import ctypes
import mmap
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

from tests.e2e.torture.trace import Record, parse


class Controls(ctypes.Structure):
    """Faults, which take effect at once; 0 turns one off. `syncs_to_live` counts down to a SIGKILL."""

    _fields_ = tuple(
        (name, ctypes.c_int64)
        for name in (
            *("sync_delay_us", "sync_hangs", "sync_lies", "sync_errno", "write_errno"),
            *("free_bytes", "syncs_to_live", "clock_offset_s"),
            *("is_exhausted", "lookup_delay_us", "lookup_fails", "is_untraced"),
        )
    )


def build_library(folder: Path) -> Path:
    library, source = folder / "hardware.so", Path(__file__).with_suffix(".c")
    flags = ("-O1", "-U_FORTIFY_SOURCE", "-shared", "-fPIC", "-pthread")
    subprocess.run(["gcc", *flags, "-o", library, source, "-ldl"], check=True)
    return library


class Hardware:
    """For the process whose data are in `directory`, a path without links. `prefix` starts that process."""

    def __init__(self, library: Path, directory: Path) -> None:
        self.directory = directory
        self.trace = directory.with_suffix(".trace")
        self.trace.write_bytes(b"")
        shared = directory.with_suffix(".controls")
        shared.write_bytes(bytes(Controls()))
        with shared.open("r+b") as file:
            self.controls = Controls.from_buffer(mmap.mmap(file.fileno(), 0))
        self.prefix = (
            shutil.which("env"),
            f"LD_PRELOAD={library}",
            f"TORTURE_DATA={directory}",
            f"TORTURE_TRACE={self.trace}",
            f"TORTURE_CONTROLS={shared}",
        )

    def take_trace(self) -> Iterator[Record]:
        """Return what the process, which has ended, did since the last call."""
        content = self.trace.read_bytes()
        self.trace.write_bytes(b"")
        return parse(content)
