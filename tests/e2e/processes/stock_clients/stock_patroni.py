"""Patroni's etcd3 mode, to which PostgreSQL clusters trust their leader; it needs no PostgreSQL. Run by
`test_gateway.py` in a process of its own with the gateway's address as argument.
"""

import json
import os
import sys
from typing import Any

from patroni.dcs import get_dcs

from tests.support.waiting import block_until


def member(address: str, name: str) -> Any:
    """Patroni's view of the store. `use_proxies`: it stays at this address, for the nodes have no HTTP."""
    return get_dcs(
        {
            "scope": "demo",
            "namespace": "/service/",
            "name": name,
            "ttl": 30,
            "loop_wait": 10,
            "retry_timeout": 10,
            "etcd3": {"hosts": [address], "use_proxies": True},
        }
    )


def main() -> None:
    first, second = (member(sys.argv[1], name) for name in ("pg1", "pg2"))
    assert first.initialize(create_new=True, sysid="1")
    assert not second.initialize(create_new=True, sysid="2"), "two have initialized the cluster"
    for dcs, name in ((first, "pg1"), (second, "pg2")):
        dcs.get_cluster()
        assert dcs.touch_member({"conn_url": f"postgres://{name}", "role": "replica", "state": "running"})
    assert first.set_config_value(json.dumps({"ttl": 30}))
    assert first.attempt_to_acquire_leader()
    assert not second.attempt_to_acquire_leader(), "there are two leaders"
    block_until(lambda: first.get_cluster().leader)
    assert first.update_leader(first.get_cluster(), 1234, None, {"pg1": "x"})
    block_until(lambda: second.get_cluster().status.last_lsn == 1234)
    seen = second.get_cluster()
    assert (seen.leader.name, {each.name for each in seen.members}) == ("pg1", {"pg1", "pg2"})
    assert first.write_sync_state("pg1", ["pg2"], 0)
    assert first.manual_failover("pg1", "pg2", site=None)
    block_until(lambda: second.get_cluster().failover)
    assert second.get_cluster().failover.candidate == "pg2"
    assert first.delete_leader(first.get_cluster().leader, 1235)
    block_until(lambda: second.get_cluster().leader is None)
    assert second.attempt_to_acquire_leader()
    block_until(lambda: first.get_cluster().leader and first.get_cluster().leader.name == "pg2")
    assert second.delete_cluster()
    block_until(lambda: not first.get_cluster().members)
    sys.stdout.write("done\n")
    sys.stdout.flush()
    os._exit(0)  # its threads watch for ever


if __name__ == "__main__":
    main()
