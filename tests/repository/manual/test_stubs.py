"""The guide to generating stubs, as typed."""

import os
import re
import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path
from textwrap import dedent

import pytest
import trio

from clientctl.client import Client
from docs.generators.console import sections
from tests.integration.node.lifecycle.recoveries import crash
from tests.repository.manual.programs import FOLLOWER, PROGRAMS, ROOT
from tests.support.nodes.serving import serving
from tests.support.nodes.via import address_of
from tests.support.tls import client_ports
from tests.support.tls.etcd_certificates import TOOLS, EtcdCa
from tests.support.waiting import BOUND_S


def test_go_can_be_generated_from_every_file():
    assert [
        it.name for it in ROOT.glob("proto/*.proto") if 'go_package = "raftd/' not in it.read_text()
    ] == []


async def prepare(tmp_path, program):
    """Take the steps for Python. Return a function that runs a command line, and the line that starts it."""
    *preparations, start = sections("guides/stubs.md")["Python"]
    shutil.copytree(ROOT / "proto", tmp_path / "proto")
    (tmp_path / "follow.py").write_text(program)
    environ = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    shell = partial(trio.run_process, shell=True, executable="bash", cwd=tmp_path, env=environ)
    for step in preparations:
        await shell(step.command)
    return shell, f"exec {start.command}"


@pytest.mark.slow
async def test_the_python_program_works_with_tls_and_beside_another_package_named_proto(tmp_path):
    guide = (ROOT / "docs/guides/stubs.md").read_text()
    opening = dedent(re.search(r"In Python:\n\n(.+?)\n\n", guide, re.DOTALL)[1])
    program = "from proto import Message\n" + re.sub("with grpc.insecure.*", opening, PROGRAMS[FOLLOWER])
    shell, line = await prepare(tmp_path, program)
    (other := next(tmp_path.glob("venv/lib/*/site-packages")) / "proto").mkdir()
    (other / "__init__.py").write_text("Message = None")
    made = EtcdCa(tmp_path, TOOLS["openssl"])
    made.issue("client", client_ports.MASTERS)
    shutil.copy(made.path, tmp_path / "server-ca.crt")
    async with client_ports.serving("proxyd", made) as port, trio.open_nursery() as nursery:
        line = line.replace("127.0.0.1:2379", port.address)
        follower = await nursery.start(partial(shell, line, stdout=subprocess.PIPE))
        assert (await follower.stdout.receive_some()).startswith(b"leader")
        nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_the_python_program_follows_a_failover(tmp_path):
    shell, line = await prepare(tmp_path, PROGRAMS[FOLLOWER])
    async with (
        serving(tmp_path, 3) as members,
        address_of(members, "proxy") as proxy,
        trio.open_nursery() as nursery,
    ):
        line = line.replace("127.0.0.1:2379", proxy)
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
            assert await client.get_value("app/greeting") == b"hello"
        nursery.cancel_scope.cancel()
