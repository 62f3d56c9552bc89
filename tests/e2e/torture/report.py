"""The events of a run on one clock, and the report files."""

import time
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

import msgspec
import trio

from raftd.shared.pb.kv_pb2 import Event
from tests.harness.histories.records import History, one_line
from tests.harness.service.waits import Wait

SUMMARY_FILE = "summary.json"


@dataclass(slots=True)
class Span:
    """A fault or a leadership."""

    what: str
    machines: list[str]
    begun: float
    ended: float


@dataclass(slots=True)
class Summary:
    problems: list[str] = field(default_factory=list)
    counts: dict[str, int] = field(default_factory=dict)
    faults: dict[str, int] = field(default_factory=dict)
    waits: list[Wait] = field(default_factory=list)
    remarks: list[str] = field(default_factory=list)

    @classmethod
    def read(cls, folder: Path) -> Summary:
        return msgspec.json.decode((folder / SUMMARY_FILE).read_bytes(), type=cls)


class Report:
    """`events` are all those of the store, as one watch has seen them."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.history = History()
        self.events: list[Event] = []
        self.faults: list[Span] = []
        self.leaders: dict[int, Span] = {}
        self.waits: list[Wait] = []
        self.remarks: list[str] = []
        self.problems: list[str] = []
        self.counts: Counter[str] = Counter()
        self.answers = trio.lowlevel.ParkingLot()
        """Tasks that wait for the next answer to a client."""
        self._begun = time.monotonic()

    def now(self) -> float:
        return time.monotonic() - self._begun

    def say(self, text: str) -> None:
        print(f"{time.strftime('%H:%M:%S', time.gmtime())} {self.now():8.3f} {text}", flush=True)

    def write(self) -> None:
        for problem in self.problems:
            self.say(f"PROBLEM {problem}")
        if self.problems:
            (self.folder / "calls.txt").write_text("\n".join(map(str, self.history.calls)))
            (self.folder / "events.txt").write_text("\n".join(map(one_line, self.events)))
        summary = Summary(
            self.problems, self.counts, Counter(span.what for span in self.faults), self.waits, self.remarks
        )
        (self.folder / SUMMARY_FILE).write_bytes(msgspec.json.encode(summary))
