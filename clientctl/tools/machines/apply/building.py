"""Builds the release of a checkout on this computer, by that checkout's `deploy/release`."""

import os
import subprocess
import sys
from collections import deque
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from clientctl.tools.machines import source
from clientctl.tools.machines.observe.software import Software, own_checkout
from clientctl.tools.machines.system_python.host import Refused

REASON_LINES: Final = 3
_PROGRESS: Final = "building the release"


def build(software: Software, processor: str, progress: Callable[[str], None], *, is_pure: bool) -> bytes:
    """Return the archive, which is built only if the user's cache lacks it. Raises Refused."""
    lines: deque[str] = deque(maxlen=REASON_LINES)
    with TemporaryDirectory() as directory:
        try:
            source.unpack(software.content, tree := Path(directory))
        except source.DAMAGE as error:
            raise Refused(
                f"{software.path} is damaged ({error}); name that release with --software"
            ) from None
        # A rollback installs 0.3.0, which has no builder.
        if not (builder := tree if (tree / "deploy/release").is_dir() else own_checkout()):
            raise Refused(f"version {software.label.version} can only be built by a checkout's clientctl")
        flags = [f"--source={tree}", f"--processor={processor}", *(["--pure"] if is_pure else [])]
        with subprocess.Popen(
            [sys.executable, "-B", "-m", "deploy.release", *flags],
            cwd=builder,
            env={**os.environ, "PYTHONPATH": str(builder)},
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
    return Path(lines[-1]).read_bytes()
