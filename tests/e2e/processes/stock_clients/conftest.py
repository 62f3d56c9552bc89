"""The cluster of the stock clients."""

from collections.abc import Iterator

import pytest

from tests.support.processes.cluster import LocalCluster, cluster_behind_nginx


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with cluster_behind_nginx(tmp_path_factory.mktemp("cluster"), proxies=1) as running:
        yield running
