"""Which runs a comparison consists of, and the rate of its open loop."""

from collections import Counter
from pathlib import Path
from typing import Any

from bench.comparison import EQUAL_RATE, STEADY_STATE, access_paths, chosen_tasks, order, rate_for, tasks
from bench.generator.peer_load import PeerLoad

ACCESS_PATHS = access_paths((), has_third=False)


def test_each_round_runs_every_task_on_every_access_path_that_supports_it() -> None:
    steps = order(3, tasks(quick=False), ACCESS_PATHS)
    runs = Counter((number, task.name, way.name) for number, task, way in steps)
    assert set(runs.values()) == {1}
    closed = [task for task in tasks(quick=False) if task not in (EQUAL_RATE, STEADY_STATE)]
    assert len(runs) == 3 * (len(closed) * len(ACCESS_PATHS) + len(ACCESS_PATHS) - 3 + 3)
    assert (1, EQUAL_RATE.name, "stock") not in runs


def test_a_task_goes_back_and_forth_over_the_chosen_paths_before_the_next_begins() -> None:
    chosen = tasks(quick=True)[:2]
    steps = order(2, chosen, access_paths(["stock"], has_third=True))
    ways = ("stock", "etcd", "third", "third", "etcd", "stock")
    assert [(task, way.name) for _, task, way in steps] == [(task, way) for task in chosen for way in ways]


def test_the_steady_state_has_few_rounds_and_a_quick_run_has_it_only_on_request() -> None:
    steps = [(number, way.name) for number, _, way in order(11, [STEADY_STATE], ACCESS_PATHS)]
    assert set(steps) == {(number, way) for number in (1, 2, 3) for way in ("stock", "stock-nodes", "etcd")}
    rows = tasks(quick=True)
    assert STEADY_STATE in chosen_tasks(rows, (), quick=False)
    assert STEADY_STATE not in chosen_tasks(rows, (), quick=True)
    assert chosen_tasks(rows, ["steady"], quick=True) == [STEADY_STATE]


def test_even_a_quick_one_reads_at_1_64_and_256_clients() -> None:
    assert {task.clients for task in tasks(quick=True) if task.operation == "get"} == {1, 64, 256}


def test_the_equal_rate_is_half_of_what_etcd_reached_in_the_same_round_by_either_generator() -> None:
    def run(
        number: int, way: str, ops_per_s: float, what: str = "put", rate: float | None = None
    ) -> dict[str, Any]:
        return {"round": number, "way": way, "what": what, "ops_per_s": ops_per_s, "rate": rate}

    runs = [
        run(1, "etcd", 9000),
        run(2, "etcd", 3000),
        run(2, "etcd", 5000),
        run(2, "proxy", 7000),
        run(2, "etcd", 8000, "linearizable get"),
        run(2, "etcd", 6000, rate=6000),
    ]
    assert rate_for(EQUAL_RATE, 2, runs) == 2500
    assert rate_for(EQUAL_RATE, 1, runs) == 4500
    assert rate_for(tasks(quick=True)[0], 1, runs) is None


def test_a_compiled_client_adds_workloads_beyond_puts_and_gets(tmp_path: Path) -> None:
    """For stock clients and etcd alone: no other client has them."""
    command = tmp_path / "load"
    command.write_text("#!/bin/sh\n")
    command.chmod(0o755)
    others = [task for task in tasks(quick=False, peer_load=PeerLoad(str(command))) if task.stock_operation]
    assert {task.clients for task in others if task.stock_operation != "handover"} == {1, 64, 256}
    assert [task.clients for task in others if task.stock_operation == "handover"] == [1, 4, 64, 256]
    ways = {way.name for _, task, way in order(1, others, ACCESS_PATHS)}
    assert ways == {"stock", "stock-leader", "stock-nodes", "etcd"}
    assert others[0].name == "update if unchanged, else get, 1 client"
