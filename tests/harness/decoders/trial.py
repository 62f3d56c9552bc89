"""Gives damaged inputs to one decoder, and judges what it makes of them."""

import resource
import signal
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from random import Random
from types import FrameType

from tests.harness.decoders.damage import damaged

SECONDS_MAX = 5.0
"""For one input; most take microseconds, and the machine may be busy."""
MEMORY_MAX_BYTES = 256 << 20
"""Beside what the process had when it began."""


@dataclass(frozen=True, slots=True)
class Target:
    """A decoder with valid inputs, and the errors by which it refuses others."""

    name: str
    samples: Sequence[bytes]
    decode: Callable[[bytes], object]
    refusals: tuple[type[Exception], ...]
    is_sealed: bool = False
    """True if a checksum protects the content: a changed input is refused, or says the same as a sample."""


@dataclass(slots=True)
class Outcome:
    inputs: int = 0
    refused: int = 0
    taken: int = 0
    """Inputs that mean something else, or the same."""


class Failed(AssertionError):
    """A decoder has raised another error, taken a damaged record, or used too much. The text has the
    input."""


def try_out(subject: Target, inputs: int, seed: int) -> Outcome:
    """Raises Failed."""
    random = Random(f"{subject.name} {seed}")
    contents = [subject.decode(sample) for sample in subject.samples]
    outcome = Outcome()
    while outcome.inputs < inputs:
        data = damaged(random, subject.samples)
        if data in subject.samples:
            continue
        outcome.inputs += 1
        try:
            with _limited_time():
                content = subject.decode(data)
        except subject.refusals:
            outcome.refused += 1
        except BaseException as error:
            raise Failed(f"{subject.name}: {type(error).__name__}: {error}: {data.hex()}") from error
        else:
            outcome.taken += 1
            if subject.is_sealed and content not in contents:
                raise Failed(f"{subject.name}: a damaged record is taken: {data.hex()}")
    return outcome


@contextmanager
def _limited_time() -> Iterator[None]:
    signal.setitimer(signal.ITIMER_PROF, SECONDS_MAX)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)


def limit_process() -> None:
    """Let this process get MEMORY_MAX_BYTES more, and an input that takes too long end in an error."""

    def out_of_time(_number: int, _frame: FrameType | None) -> None:
        raise TimeoutError(f"more than {SECONDS_MAX} s of CPU time")

    signal.signal(signal.SIGPROF, out_of_time)
    with open("/proc/self/status") as status:
        used_kib = next(int(line.split()[1]) for line in status if line.startswith("VmData:"))
    bytes_max = (used_kib << 10) + MEMORY_MAX_BYTES
    resource.setrlimit(resource.RLIMIT_DATA, (bytes_max, bytes_max))
