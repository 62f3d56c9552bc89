"""Real servers inside the test process, for testing programs that use raftd or etcd.

    def test_my_program(etcd):
        my_program(etcd.endpoint)

The `testing` extra provides the fixtures (`raftd.testing.plugin`); without pytest, use `Cluster`.
Any etcd client in any language can connect.
"""

from typing import TYPE_CHECKING, Any

from raftd.shared.systems import refuse_on_windows, refuse_without_lmdb

if TYPE_CHECKING:
    from raftd.testing.cluster import Cluster as Cluster
    from raftd.testing.cluster import Member as Member

__all__ = ["Cluster", "Member"]


def __getattr__(name: str) -> Any:
    """Import the servers lazily: every pytest run loads the fixtures, and most never use them."""
    if name in ("Cluster", "Member"):
        refuse_on_windows("raftd.testing", ImportError)
        refuse_without_lmdb("raftd.testing", ImportError)
        from raftd.testing import cluster

        return getattr(cluster, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
