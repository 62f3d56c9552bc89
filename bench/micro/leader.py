"""Measures the cost of a put to the leader, without Raft and the state machine: CPU time of the Trio thread.

    python -m bench.micro.leader

`decode` unpacks what came by the session stream, `check` says what goes into the log and submits it, `encode`
makes the entry, `results` hands what it came to back to the stream, and `reply` packs the message. Median of
all batches, as in `bench.micro.apply`.
"""

import argparse
import sys
from collections.abc import Callable, Sequence
from functools import partial
from random import Random
from statistics import median
from time import thread_time
from types import SimpleNamespace
from typing import Any, cast

from raftd.core.messages import Entry, EntryKind
from raftd.core.proposal import Proposed
from raftd.core.raft import Raft
from raftd.core.ready import Role
from raftd.kv.applied import Applied
from raftd.kv.evaluate.evaluator import Evaluator
from raftd.kv.evaluate.proposed_state import ProposedState
from raftd.kv.limits import LIMITS
from raftd.node.proposals import Proposals
from raftd.services.request_decoding import check_batch
from raftd.services.session_stream import SessionStream, SessionStreams
from raftd.shared.pb import rpc_pb2
from raftd.shared.session.codec import batches_of, encode_request
from raftd.shared.session.fast_codec import node_fields_of
from raftd.shared.session.messages import Batch, Command, Kind, Written
from raftd.shared.transport.stream import ServedStream

SESSION = 5 << 16
VALUE_BYTES = 256


class Leader:
    """A Raft that takes every proposal."""

    role = Role.LEADER

    def __init__(self) -> None:
        self.entries: list[Entry] = []

    def refusal(self, payload_bytes: int) -> None:
        return None

    def propose(self, payload: bytes) -> Proposed:
        self.entries.append(Entry(len(self.entries) + 1, 1, EntryKind.COMMANDS, payload))
        return Proposed(self.entries[-1].index, 1)


def batch_of_puts(first: int, count: int, random: Random) -> Batch:
    commands = [
        Command(
            number,
            Kind.PUT,
            rpc_pb2.PutRequest(
                key=b"key/%012d" % random.randrange(10_000), value=random.randbytes(VALUE_BYTES)
            ).SerializeToString(),
        )
        for number in range(first, first + count)
    ]
    return Batch.of(SESSION, first, commands)


def measure(batches: int, puts: int) -> dict[str, float]:
    """Seconds per put for each step."""
    random = Random(1)
    decisions = Evaluator(LIMITS, ProposedState(lambda: None))
    decisions.on_elected()
    raft, proposals = Leader(), Proposals(decisions, 0, 1)
    node = SimpleNamespace(submit=proposals.add, is_leader=True, after_results=lambda do: True)
    headers = SimpleNamespace(fields=node_fields_of(1 << 63, 1 << 63, 7))
    service = cast(SessionStreams, SimpleNamespace(node=node, headers=headers))
    stream = SessionStream(service, cast(ServedStream, SimpleNamespace(metadata={}, user="", ticket=None)))
    spent_s: dict[str, list[float]] = {}

    def timed(step: str, function: Callable[[], Any]) -> Any:
        started = thread_time()
        result = function()
        spent_s.setdefault(step, []).append(thread_time() - started)
        return result

    def check_and_submit(batch: Batch) -> None:
        stream._submit(check_batch(batch)[0])

    for number in range(batches):
        first = number * puts + 1
        request = encode_request([batch_of_puts(first, puts, random)])
        (batch,) = timed("decode", partial(batches_of, request))
        timed("check", partial(check_and_submit, batch))
        timed("encode", partial(proposals.propose, cast(Raft, raft), 1))
        if number == 0:  # a session's first entry is not evaluated ahead
            written = Written(SESSION, batch.sequences, 2)
            proposals.on_applied(
                raft.entries[-1], Applied([written], 2, 1 + puts, -1, False, (), highest_numbers=[puts])
            )
            stream._replies._close_message()
        else:
            timed("results", partial(proposals.on_committed, raft.entries[-1]))
            timed("reply", stream._replies._close_message)
        stream._replies._full.clear()
    return {step: median(each) / puts for step, each in spent_s.items()}


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.micro.leader", description=__doc__)
    parser.add_argument("--batches", type=int, default=400)
    parser.add_argument("--puts", type=int, nargs="+", default=[1, 16, 256], help="puts per batch")
    options = parser.parse_args(arguments)
    for puts in options.puts:
        costs = measure(options.batches, puts)
        steps = ", ".join(f"{step} {cost_s * 1e6:.2f}" for step, cost_s in costs.items())
        print(f"{puts:4} puts per batch: {sum(costs.values()) * 1e6:6.2f} µs per put: {steps}", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
