"""Runs an external load generator that speaks etcd's protocol, and parses its results.

It takes etcdload's flags (-endpoints -op -clients -seconds -size -keys -timeout), and prints a line of JSON.
Open loops use it only if its -help lists -rate.
"""

import json
import re
import shlex
import shutil
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import trio

from bench.config import PEER_LOAD_GRACE_S, PEER_LOAD_HELP_S
from bench.generator.processes import LoadFailed
from bench.generator.workload import Workload
from bench.model.common import COMMON_PERCENTILES, Latencies


@dataclass(frozen=True, slots=True)
class PeerFigures:
    """An external generator's results. Latencies are in milliseconds, or None if it does not report them."""

    operations: int
    ops_per_s: float
    latency_ms: Latencies
    errors: dict[str, int]
    unsent: int = 0
    keys_not_found: int = 0


class PeerLoad:
    """An external load generator. `command` may include arguments. Raises LoadFailed if the program does not
    exist."""

    def __init__(self, command: str) -> None:
        self._argv = shlex.split(command)
        if not self._argv or shutil.which(self._argv[0]) is None:
            raise LoadFailed(
                f"--peer-load: cannot find the program {self._argv[0] if self._argv else repr(command)}"
            )
        self._flags = self._flags_in_help()

    def _flags_in_help(self) -> list[str]:
        try:
            result = subprocess.run(
                [*self._argv, "-help"],
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                check=False,
                timeout=PEER_LOAD_HELP_S,
            )
        except OSError, subprocess.TimeoutExpired:
            return []
        return re.findall(r"^\s*(-\w+)", result.stdout + result.stderr, re.M)

    def add_flags(self, flags: Sequence[str]) -> None:
        """Pass these flags in all further runs."""
        self._argv += flags

    def can(self, workload: Workload) -> bool:
        """True if the generator supports this workload; not all support an open loop."""
        return workload.rate is None or "-rate" in self._flags

    async def run(self, workload: Workload, *, operation: str = "") -> PeerFigures:
        """Run `workload`, with `operation` instead of its own if given. Raises LoadFailed."""
        assert workload.seconds is not None
        arguments = _etcdload_arguments(workload, operation)
        if workload.rate is not None and "-poisson" in self._flags:
            arguments.append("-poisson")
        return parse_etcdload(await self._output(arguments, workload.seconds))

    async def _output(self, arguments: Sequence[str], seconds: float) -> str:
        argv = [*self._argv, *arguments]
        with trio.move_on_after(seconds + PEER_LOAD_GRACE_S):
            try:
                result = await trio.run_process(
                    argv, capture_stdout=True, capture_stderr=True, check=False, stdin=subprocess.DEVNULL
                )
            except OSError as error:
                raise LoadFailed(f"cannot start {argv[0]}: {error}") from None
            if result.returncode != 0:
                lines = result.stderr.decode(errors="replace").strip().splitlines()
                raise LoadFailed(f"`{shlex.join(argv)}` failed: {lines[-1] if lines else result.returncode}")
            return result.stdout.decode(errors="replace")
        raise LoadFailed(f"`{shlex.join(argv)}` did not finish")


def etcdload_key(index: int) -> bytes:
    """Return the name of one of the keys that etcdload uses."""
    return b"key%08d" % index


def _etcdload_arguments(workload: Workload, operation: str) -> list[str]:
    read = "sget" if workload.consistency == "serializable" else "get"
    return [
        *("-endpoints", ",".join(workload.endpoints)),
        *("-op", operation or (read if workload.operation == "get" else workload.operation)),
        *("-clients", str(workload.clients)),
        *("-seconds", str(workload.seconds)),
        *("-size", str(workload.value_size)),
        *("-keys", str(workload.key_space)),
        *("-timeout", f"{workload.timeout_s:g}s"),
        *(("-rate", f"{workload.rate:g}") if workload.rate is not None else ()),
    ]


def parse_etcdload(output: str) -> PeerFigures:
    """Parse one line of JSON. Raises LoadFailed."""
    try:
        document: dict[str, Any] = json.loads(output.strip().splitlines()[-1])
        latency: Latencies = {name: document.get(f"{name}_ms") for name in COMMON_PERCENTILES}
        return PeerFigures(
            operations=int(document["ops"]),
            ops_per_s=float(document["ops_per_s"]),
            latency_ms=latency,
            errors=dict(document.get("errors", {})),
            unsent=int(document.get("unsent", 0)),
            keys_not_found=int(document.get("keys_not_found", 0)),
        )
    except (ValueError, KeyError, IndexError, TypeError, AttributeError) as error:
        raise LoadFailed(
            f"--peer-load did not print a line of JSON in etcdload's format: {error!r}"
        ) from None
