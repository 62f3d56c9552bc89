"""npm's etcd3 on Node.js, at a cluster with certificates that it knows by its addresses."""

import json
import re
from pathlib import Path

import pytest

from bench.clusters.certificates import client_tls
from tests.support.processes.cluster import lasting_cluster
from tests.support.processes.commands import run

pytestmark = pytest.mark.needs("node-etcd3")

PROGRAM = Path(__file__).with_name("node") / "headers.cjs"
GUIDE = Path(__file__).parents[4] / "docs/guides/clients.md"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with lasting_cluster(tmp_path_factory.mktemp("node"), tls=True) as running:
        yield running


@pytest.mark.parametrize("servers", [["n1"], ["n2"], ["p1"], ["n1", "n2", "n3", "p1"]], ids="+".join)
async def test_it_connects_as_the_guide_says_and_reads_whole_headers(cluster, servers):
    tls = client_tls(cluster.directory)
    options = {
        "hosts": [cluster.process(name).client_url for name in servers],
        "credentials": {"rootCertificate": tls.cacert, "certChain": tls.cert, "privateKey": tls.key},
        "grpcOptions": json.loads(re.search(r"grpcOptions: (\{.*\})", GUIDE.read_text())[1]),
    }
    ended = await run("node", str(PROGRAM), json.dumps(options))
    assert ended.status == 0, ended.stderr
    headers = json.loads(ended.stdout)
    for name, header in headers.items():
        assert header["cluster_id"] == headers["status"]["cluster_id"], name
        assert "0" not in header.values(), name
