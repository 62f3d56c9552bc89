"""The client and `raftd.testing` work without Linux-only features. Each program is a process, because
these are removed permanently."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.waiting import BOUND_S

ROOT = Path(__file__).parents[3]
CLUSTER = """
from raftd.testing import Cluster
with Cluster(3) as cluster, cluster.client() as client:
    client.put("a", "1")
    with client.watch("a") as events, client.lock("lock"):
        cluster.leader.kill()
        client.put("a", "2")
        assert next(iter(events)).kv.value == b"2"
"""
FEW_FILES = """
import resource
resource.setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
from raftd.testing import Cluster
with Cluster(3) as cluster:
    for number in range(20):
        cluster.client().put("key", str(number))
"""
CERTIFICATES = """
import sys
from pathlib import Path
import trio
from raftd.shared.tls.identity import Role
from tests.support.tls.certificates import issue
from tests.support.tls.listener import Listener
async def main():
    listener = Listener(Path(sys.argv[1]))
    async with listener.running():
        assert (await listener.put(issue(listener.callers, Role.ADMIN, "bob"))).name == "bob"
trio.run(main)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "program", [CLUSTER, FEW_FILES, CERTIFICATES], ids=["cluster", "few files", "certificates"]
)
def test_without_what_only_linux_has(program: str, tmp_path: Path) -> None:
    lines = f"import tests.support.other_system\n{program}"
    subprocess.run([sys.executable, "-c", lines, tmp_path], cwd=ROOT, check=True, timeout=BOUND_S)
