"""The etcd version whose API and behaviour nodes and proxies implement."""

from typing import Final

ETCD_VERSION: Final = "3.6.8"
"""The version that Status and /version report: three plain numbers, because Patroni and others parse it.
Kubernetes' API server relies on watch progress requests only from 3.5.13 on."""
API_VERSION: Final = ETCD_VERSION.rpartition(".")[0]
CLUSTER_VERSION: Final = f"{API_VERSION}.0"
