"""PyPI's aetcd, a client that we did not write, with watch, lease and lock, works against proxy and nodes."""

import sys
from pathlib import Path

import pytest

from tests.support.processes.cluster import LocalCluster
from tests.support.processes.commands import run
from tests.support.processes.nginx import NGINX

pytestmark = pytest.mark.processes

PROGRAM = Path(__file__).with_name("python_aetcd.py")


@pytest.mark.parametrize("server", ["p1", NGINX, "n1", "n2", "n3"])
async def test_python_aetcd(cluster: LocalCluster, server: str) -> None:
    ended = await run(sys.executable, str(PROGRAM), cluster.address(server))
    assert (ended.status, ended.stdout) == (0, "done\n"), ended
