"""The named sets of tests that `make test PART=NAME` runs."""

from collections.abc import Collection
from enum import Flag, auto
from typing import NamedTuple


class Kind(Flag):
    QUICK = auto()
    SLOW = auto()
    PROCESSES = auto()
    CAMPAIGN = auto()


def kind_of(markers: Collection[str]) -> Kind:
    if "campaign" in markers:
        return Kind.CAMPAIGN
    if "processes" in markers or "needs" in markers:
        return Kind.PROCESSES
    return Kind.SLOW if "slow" in markers else Kind.QUICK


class Part(NamedTuple):
    """The tests of these kinds whose names begin with one of `prefixes`, and with none of `but`. A name is
    pytest's id without `tests/`."""

    kinds: Kind
    prefixes: tuple[str, ...] = ("",)
    but: tuple[str, ...] = ()

    def has(self, name: str, kind: Kind) -> bool:
        return kind in self.kinds and name.startswith(self.prefixes) and not name.startswith(self.but)

    def may_have_tests_in(self, path: str) -> bool:
        return any(path.startswith(prefix) or prefix.startswith(path) for prefix in self.prefixes)


CONTAINERS = PODS, IMAGE = "e2e/kubernetes/pods/", "repository/deploy/test_image.py"
STALLS = "e2e/processes/test_long_steps.py"
"""`make test-all` runs these alone: while a busy server waits for a core, its monitor overstates steps."""
RECOVERIES = (
    "e2e/machines/test_runbook.py",
    "e2e/machines/test_restore.py",
    "e2e/machines/test_ec2.py",
)
UPGRADES = (
    "e2e/machines/test_cluster_life.py",
    "e2e/machines/test_failed_changes.py",
    "e2e/machines/test_later_deliveries.py",
    "e2e/machines/test_package_upgrade.py",
    "e2e/machines/test_upgrade_behind_nginx.py",
    "e2e/machines/test_upkeep.py",
    "e2e/machines/test_without_an_index.py",
)
PARTS = {
    "quick": Part(Kind.QUICK),
    "slow": Part(Kind.SLOW),
    "clusters": Part(Kind.PROCESSES, ("e2e/processes/",), but=(STALLS,)),
    "stalls": Part(Kind.PROCESSES, (STALLS,)),
    "programs": Part(Kind.PROCESSES, but=("e2e/processes/", "e2e/machines/", *CONTAINERS)),
    "installs": Part(Kind.PROCESSES, ("e2e/machines/",), but=(*RECOVERIES, *UPGRADES)),
    "upgrades": Part(Kind.PROCESSES, UPGRADES),
    "recoveries": Part(Kind.PROCESSES, RECOVERIES),
    "image": Part(Kind.PROCESSES, (IMAGE,)),
    "pods": Part(Kind.PROCESSES, (PODS,)),
    "campaign": Part(Kind.CAMPAIGN),
}
"""Each test is in exactly one of these."""

MIXED, PACKAGE = "e2e/processes/test_mixed_releases.py::", "e2e/machines/test_package.py::"
PROMISES = {
    "an acknowledged write is durable": (
        "e2e/processes/faults/test_durability.py",
        "e2e/torture/test_torture.py::test_the_store_survives_power_losses",
        "e2e/torture/test_torture.py::test_a_missing_sync_is_caught",
    ),
    "writes and watches outlast kills and restarts": (
        "e2e/processes/faults/test_kill.py",
        "e2e/processes/faults/test_shutdown.py",
    ),
    "no read is stale": ("e2e/processes/test_reads.py", "e2e/processes/faults/test_outage.py"),
    "a lock has one holder": ("e2e/processes/test_coordination.py",),
    "members catch up, and can be replaced": (
        "e2e/processes/faults/test_catching_up.py::test_keys_leases_and_sessions_are_there",
        "e2e/processes/test_members.py::test_a_lost_machine_is_replaced",
    ),
    "a full disk loses nothing": (
        "integration/node/lifecycle/test_full_disk.py::test_members_serve_reads_and_resume_by_themselves[tmpfs]",
    ),
    "the store outlasts a disk that fills or fails": (
        *(f"unit/store/test_{name}.py" for name in ("crash", "directory", "fence", "snapshot")),
        "unit/store/test_full_disk.py::test_space_runs_out_at_every_point[tmpfs",
    ),
    "bad input stops no server": ("e2e/processes/faults/test_bad_input.py",),
    "a backup can be restored": (
        "e2e/processes/test_backup.py",
        "unit/backup/test_accidents.py",
        "unit/backup/test_volume.py",
        "unit/backup/test_restore_space.py",
        "unit/clientctl/machines/test_restore",
    ),
    "earlier releases and their data keep working": (
        f"{MIXED}test_a_rolling_upgrade[43c3d62c-present]",
        f"{MIXED}test_a_rolling_upgrade_with_authentication[43c3d62c]",
        "integration/node/lifecycle/test_releases.py",
    ),
    "TLS and users keep others out": (
        "e2e/processes/test_certificates.py::test_etcdctl_by_its_own_flags",
        "e2e/processes/test_certificates.py::test_a_revoked_client_loses_what_it_has_open",
        "integration/auth/test_authentication.py::test_etcdctl_gets_the_same_results_as_from_etcd",
    ),
    "stock clients work": (
        "e2e/processes/stock_clients/test_etcdctl.py",
        "e2e/processes/stock_clients/test_failovers.py",
        "e2e/processes/stock_clients/test_gateway.py",
        "e2e/processes/stock_clients/test_node_etcd3.py",
        "e2e/processes/stock_clients/test_python_",
    ),
    "NGINX hides the loss of a proxy": (
        "e2e/processes/test_nginx.py::test_put_get_and_one_of_two_proxies_killed",
    ),
    "the demo runs": ("e2e/processes/test_demo.py",),
    "compiled programs behave alike": (
        "repository/deploy/test_compiled.py",
        "repository/project/test_compiled_modules.py",
    ),
    "the package runs under systemd": (
        f"{PACKAGE}test_installing_starts_nothing",
        f"{PACKAGE}test_the_examples_run",
        f"{PACKAGE}test_removing_and_purging_keep_the_data",
    ),
}
"""The tests that CI adds to `make test`."""
SAMPLES = {
    "promises": Part(Kind.SLOW | Kind.PROCESSES, sum(PROMISES.values(), ())),
    "compiled": Part(
        Kind.QUICK,
        (
            "unit/core/",
            "unit/http2/",
            "unit/kv/",
            "integration/node/",
            "unit/node/",
            "unit/proxyd/",
            "unit/shared/",
            "unit/store/",
        ),
    ),
    "seeds": Part(
        Kind.CAMPAIGN,
        (
            "full_stack/test_full_stack.py::test_new_histories",
            "raft/simulation/test_campaigns.py::test_new_histories[",
        ),
    ),
    "further": Part(Kind.SLOW | Kind.PROCESSES, but=CONTAINERS),
}
"""Selections across the parts. `make check` narrows `further` down to the paths that a change calls for."""
