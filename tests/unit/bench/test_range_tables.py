"""The tables of operations on all keys: medians, ratios within rounds, growth, refusals."""

from typing import Any

from bench.results.range_tables import notes, tables
from bench.tables import aligned, markdown

FLAGS = {"few_keys": 10, "keys": 1000}


def run(operation: str, server: str, way: str, *times: float | None, error: str | None = None) -> list[Any]:
    keys = FLAGS["few_keys" if way == "few" else "keys"]
    its = {"operation": operation, "server": server, "way": way, "keys": keys, "error": error}
    return [{**its, "round": number, "ms": time, "elections": number} for number, time in enumerate(times)]


def cells(document: dict[str, Any], position: int = 0) -> list[list[str]]:
    lines = tables(document, markdown)[position][1].splitlines()
    return [[cell.strip() for cell in line.strip("|").split("|")] for line in lines[:1] + lines[2:]]


def test_times_ratios_and_growth() -> None:
    document = {
        "flags": FLAGS,
        "memory": [],
        "ranges": [
            *run("count", "raftd", "few", 2.0, 4.0, 9.0),
            *run("count", "etcd", "few", 1.0, 1.0, 3.0),
            *run("count", "raftd", "many", 40.0),
            *run("count", "etcd", "many", None, error="UNAVAILABLE: etcdserver: no leader"),
        ],
    }
    assert cells(document) == [
        [
            *("", "raftd, 10 keys", "etcd, 10 keys", "raftd : etcd"),
            *(
                "raftd, 1,000 keys",
                "etcd, 1,000 keys",
                "raftd : etcd",
                "raftd, many : few",
                "etcd, many : few",
            ),
        ],
        ["count a prefix", "4", "1", "4", "40", "refused", "–", "10", "–"],
    ]
    assert notes(document) == [
        "count a prefix, etcd, 1,000 keys: UNAVAILABLE: etcdserver: no leader",
        "count a prefix, raftd, 10 keys: elections of a leader meanwhile: 3",
        "count a prefix, etcd, 10 keys: elections of a leader meanwhile: 3",
    ]


def test_without_etcd_its_columns_are_omitted() -> None:
    document = {"flags": FLAGS, "memory": [], "ranges": run("newest", "raftd", "few", 2.0)}
    assert cells(document)[1] == ["newest key, by MOD descending", "2", "–", "–"]
    assert tables({**document, "ranges": []}, aligned) == []


def test_node_memory_is_the_median() -> None:
    memory = [
        {"server": "raftd", "way": way, "keys": keys, "node": f"n{node}"}
        | {"resident_bytes": size << 20, "proportional_bytes": size << 20, "anonymous_bytes": None}
        for way, keys, sizes in (("few", 10, (50, 51, 90)), ("many", 1000, (52, 53, 54)))
        for node, size in enumerate(sizes)
    ]
    document = {"flags": FLAGS, "memory": memory, "ranges": run("load", "raftd", "few", 2.0)}
    rows = cells(document, position=1)
    assert rows[1][1:] == ["51", "53", "2,020"]
    assert rows[3][1:] == ["–", "–", "–"]
