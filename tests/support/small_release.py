"""An archive that is laid out as a release is, without Python and raftd."""

import io
import platform
import random
import tarfile

from tests.support.programs import TESTS

DEPLOY = TESTS.parent / "deploy"
DAMAGES = {
    "cut": lambda content: content[: -len(content) // 4],
    "without its checksum": lambda content: content[:-8],
    "one bit": lambda content: content[:-2000] + bytes([content[-2000] ^ 1]) + content[-1999:],
}


def small_release(processor="", name="9.9.9-small", python=":"):
    """`python` is the shell command that stands in for the interpreter."""
    shared = (path for pattern in ("*.*", "examples/*") for path in sorted(DEPLOY.glob(pattern)))
    files = {"release": f"{name} {processor or platform.machine()}\n".encode()}
    files |= {f"share/raftd/{it.name}": it.read_bytes() for it in shared if it.suffix != ".txt"}
    for program in ("python", "raftd", "proxyd", "clientctl", "raftd-bench"):
        files[f"bin/{program}"] = f"#!/bin/sh\n{python}\n".encode()
    files["lib/filling"] = random.Random(0).randbytes(300_000)
    with tarfile.open(fileobj=(packed := io.BytesIO()), mode="w:gz") as archive:
        for path, content in files.items():
            member = tarfile.TarInfo(f"{name}/{path}")
            member.size, member.mode = len(content), 0o755
            archive.addfile(member, io.BytesIO(content))
    return packed.getvalue()
