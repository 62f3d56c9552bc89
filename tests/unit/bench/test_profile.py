"""`bench profile` on a real cluster: every component appears, with a cost above zero."""

import re

import pytest

from tests.support.processes.commands import run_python

pytestmark = pytest.mark.processes


async def test_each_part_has_its_share() -> None:
    done = await run_python("bench", "profile", "--clients", "8", "--seconds", "2")
    assert done.status == 0, done.stderr
    header, _, *rows = done.stdout.splitlines()
    assert header.split() == ["CPU", "µs", "per", "put", "8", "clients"]
    shares = {}
    for row in rows:
        name, value = re.split(r"  +", row)
        shares[name] = float(value.replace(",", ""))
    assert [name.partition(":")[0] for name in shares] == [
        *("load generator", "proxyd"),
        *["leader"] * 3,
        *["followers"] * 3,
        *("all of them", "puts per second"),
    ]
    parts = [value for name, value in shares.items() if name not in ("all of them", "puts per second")]
    assert sum(parts) == pytest.approx(shares["all of them"], rel=0.05)
    assert shares["leader: receive, propose, replicate, apply, answer"] > 0


@pytest.mark.parametrize("flags", [(), ("--operation", "get", "--tls")], ids=["put", "get with TLS"])
async def test_a_lone_call_is_counted_at_each_server(flags):
    done = await run_python("bench", "profile", "--clients", "1", "--seconds", "2", *flags)
    assert done.status == 0, done.stderr
    rows = [re.split(r"  +", row.replace(",", "")) for row in done.stdout.split("\n\n")[1].splitlines()[2:]]
    assert [at.split()[0] for at, *_ in rows] == ["leader"] * 3 + ["follower"] * 3 + ["proxyd"] * 4
    called = [(float(calls), float(switches)) for at, server, calls, switches, _ in rows if at == server]
    assert len(called) == 3
    assert all(calls >= 1 and switches > 0 for calls, switches in called)
