"""The guide to generating stubs, as typed."""

import os
import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest
import trio

from clientctl.client import Client
from tests.integration.node.lifecycle.recoveries import crash
from tests.repository.manual.console import sections
from tests.repository.manual.programs import FOLLOWER, PROGRAMS, ROOT
from tests.support.nodes.serving import serving
from tests.support.nodes.via import address_of
from tests.support.waiting import BOUND_S


def test_go_can_be_generated_from_every_file():
    assert [
        it.name for it in ROOT.glob("proto/*.proto") if 'go_package = "raftd/' not in it.read_text()
    ] == []


@pytest.mark.slow
async def test_the_python_program_follows_a_failover(tmp_path):
    *preparations, start = sections("guides/stubs.md")["Python"]
    shutil.copytree(ROOT / "proto", tmp_path / "proto")
    (tmp_path / "follow.py").write_text(PROGRAMS[FOLLOWER])
    environ = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    shell = partial(trio.run_process, shell=True, executable="bash", cwd=tmp_path, env=environ)
    for step in preparations:
        await shell(step.command)
    async with (
        serving(tmp_path, 3) as members,
        address_of(members, "proxy") as proxy,
        trio.open_nursery() as nursery,
    ):
        line = "exec " + start.command.replace("127.0.0.1:2379", proxy)
        program = await nursery.start(partial(shell, line, stdout=subprocess.PIPE))

        async def until_it_names_one_of(candidates):
            printed = b""
            with trio.fail_after(BOUND_S):
                while not any(b"leader %x" % it.node.node_id in printed for it in candidates):
                    printed += await program.stdout.receive_some()

        await until_it_names_one_of([leader := await members.leader()])
        await crash(leader)
        await until_it_names_one_of([it for it in members.all if it is not leader])
        async with Client(proxy, timeout=BOUND_S) as client:
            assert await client.get_value("greeting") == b"hello"
        nursery.cancel_scope.cancel()
