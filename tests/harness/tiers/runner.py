"""Runs steps, prints their times, and remembers on which code they have passed."""

import hashlib
import os
import subprocess
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.support.needs import PACKAGES, reason_to_skip

NARROWING = ("ARGS", "INSTALL", "MYPYC_OPT_LEVEL", "PYTEST_ADDOPTS", "IMAGE", "PYTHON", "RAFTD_NO_SKIPS")
"""A pass with other values of these variables proves something else."""


def files_from_git(*arguments: str) -> list[str]:
    """Return the paths that a command of git lists."""
    done = subprocess.run(["git", arguments[0], "-z", *arguments[1:]], capture_output=True, text=True)
    if done.returncode:
        raise SystemExit(f"git cannot list the files: {done.stderr.splitlines()[0]}")
    return done.stdout.split("\0")[:-1]


def fingerprint() -> str:
    """Return a digest of the checkout's files, and of all that would leave tests out."""
    missing = [reason_to_skip(name) for name in (*PACKAGES, "root", "kubernetes", "minio")]
    digest = hashlib.sha256(repr([missing, [os.environ.get(name, "") for name in NARROWING]]).encode())
    for name in sorted(files_from_git("ls-files", "--cached", "--others", "--exclude-standard")):
        if Path(name).is_file():
            digest.update(f"{name} {os.access(name, os.X_OK)}".encode() + Path(name).read_bytes())
    return digest.hexdigest()


def run(steps: Mapping[str, Sequence[str]], passes: Path | None = None) -> bool:
    """Run all steps, even after a failure, and return True if all have passed. With a directory for `passes`,
    leave out those that have passed on the same files."""
    results, began = {}, time.monotonic()
    for name, arguments in steps.items():
        code = fingerprint() if passes else ""
        if passes and (passes / name).exists() and (passes / name).read_text() == code:
            results[name] = "passed before"
            continue
        print(f"==> {name}: make {' '.join(arguments)}", flush=True)
        step_began = time.monotonic()
        has_passed = subprocess.call(["make", "--no-print-directory", *arguments]) == 0
        results[name] = f"{'passed' if has_passed else 'FAILED'} in {_time_since(step_began)}"
        print(f"==> {name}: {results[name]}", flush=True)
        if passes and has_passed and fingerprint() == code:
            passes.mkdir(parents=True, exist_ok=True)
            (passes / name).write_text(code)
    print("", *(f"{name:12} {result}" for name, result in results.items()), sep="\n")
    print(f"{'all steps':12} {_time_since(began)}")
    return all(result.startswith("passed") for result in results.values())


def _time_since(began: float) -> str:
    minutes, seconds = divmod(round(time.monotonic() - began), 60)
    return f"{minutes} min {seconds} s"
