"""Builds the release of a checkout on this computer, using that checkout's `deploy/release`."""

import os
import subprocess
import sys
from collections import deque
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from clientctl.tools.machines import source
from clientctl.tools.machines.system_python.host import Refused

REASON_LINES: Final = 3
"""How many of the builder's last lines explain a failure."""
_PROGRESS: Final = "building the release"


def build(
    packed: bytes, name: str, processor: str, progress: Callable[[str], None], *, is_pure: bool
) -> bytes:
    """Return the archive of the release `name`, from its packed source. The builder reuses the archive if it
    is in the user's cache. Raises Refused."""
    lines: deque[str] = deque(maxlen=REASON_LINES)
    with TemporaryDirectory() as directory:
        try:
            source.unpack(packed, tree := Path(directory))
        except source.DAMAGE as error:
            raise Refused(f"the source of {name} is damaged ({error}); give it with --software") from None
        flags = [f"--processor={processor}", *(["--pure"] if is_pure else [])]
        with subprocess.Popen(
            [sys.executable, "-B", "-m", "deploy.release", *flags],
            cwd=tree,
            env={**os.environ, "PYTHONPATH": str(tree)},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
        ) as process:
            for line in filter(None, map(str.strip, process.stdout or ())):
                if line.startswith(_PROGRESS):
                    progress(line.replace(":", f" for {processor}:", 1))
                    lines.clear()
                else:
                    lines.append(line)
    if process.returncode:
        reason = "; ".join(lines) or "it was killed, probably for lack of memory; --pure needs less"
        raise Refused(f"this computer cannot build the release: {reason}")
    archive = Path(lines[-1])  # the builder prints the archive's path last
    if name not in archive.name:
        raise Refused(f"the build produced {archive.name} instead of {name}; give --software that file")
    return archive.read_bytes()
