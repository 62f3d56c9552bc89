"""The version of etcd whose API nodes and proxies serve, and whose answers they give."""

from typing import Final

ETCD_VERSION: Final = "3.6.8"
"""What Status and /version report: three plain numbers, because Patroni and others parse it. From 3.5.13 on
Kubernetes' API server relies on a watch's progress."""
API_VERSION: Final = ETCD_VERSION.rpartition(".")[0]
CLUSTER_VERSION: Final = f"{API_VERSION}.0"
