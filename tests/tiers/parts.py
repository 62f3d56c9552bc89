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


CONTAINERS = PODS, IMAGE = "kubernetes/pods/", "deploy/test_image.py"
RECOVERIES = ("machines/test_runbook.py", "machines/test_restore.py", "machines/test_ec2.py")
UPGRADES = (
    "machines/test_cluster_life.py",
    "machines/test_later_deliveries.py",
    "machines/test_upgrade_behind_nginx.py",
)
PARTS = {
    "quick": Part(Kind.QUICK),
    "slow": Part(Kind.SLOW),
    "clusters": Part(Kind.PROCESSES, ("processes/",)),
    "programs": Part(Kind.PROCESSES, but=("processes/", "machines/", *CONTAINERS)),
    "installs": Part(Kind.PROCESSES, ("machines/",), but=(*RECOVERIES, *UPGRADES)),
    "upgrades": Part(Kind.PROCESSES, UPGRADES),
    "recoveries": Part(Kind.PROCESSES, RECOVERIES),
    "image": Part(Kind.PROCESSES, (IMAGE,)),
    "pods": Part(Kind.PROCESSES, (PODS,)),
    "campaign": Part(Kind.CAMPAIGN),
}
"""Each test is in exactly one of these."""

MIXED, PACKAGE = "processes/test_mixed_releases.py::", "machines/test_package.py::"
PROMISES = {
    "an acknowledged write is durable": (
        "processes/faults/test_durability.py",
        "torture/test_torture.py::test_the_store_survives_power_losses",
        "torture/test_torture.py::test_a_missing_sync_is_caught",
    ),
    "writes and watches outlast kills and restarts": (
        "processes/faults/test_kill.py",
        "processes/faults/test_shutdown.py",
    ),
    "no read is stale": ("processes/test_reads.py", "processes/faults/test_outage.py"),
    "a lock has one holder": ("processes/test_coordination.py",),
    "members catch up, and can be replaced": (
        "processes/faults/test_catching_up.py::test_keys_leases_and_sessions_are_there",
        "processes/test_members.py::test_a_lost_machine_is_replaced",
    ),
    "a full disk loses nothing": (
        "node/lifecycle/test_full_disk.py::test_members_serve_reads_and_resume_by_themselves[tmpfs]",
    ),
    "bad input stops no server": ("processes/faults/test_bad_input.py",),
    "a backup can be restored": ("processes/test_backup.py",),
    "earlier releases and their data keep working": (
        f"{MIXED}test_a_rolling_upgrade_with_authentication[815443fa]",
        "node/lifecycle/test_releases.py",
    ),
    "TLS and users keep others out": (
        "processes/test_certificates.py::test_etcdctl_by_its_own_flags",
        "processes/test_certificates.py::test_a_revoked_client_loses_what_it_has_open",
        "auth/test_authentication.py::test_etcdctl_gets_the_same_results_as_from_etcd",
    ),
    "stock clients work": (
        "processes/stock_clients/test_etcdctl.py",
        "processes/stock_clients/test_failovers.py",
        "processes/stock_clients/test_gateway.py",
        "processes/stock_clients/test_python_",
    ),
    "NGINX hides the loss of a proxy": (
        "processes/test_nginx.py::test_put_get_and_one_of_two_proxies_killed",
    ),
    "the demo runs": ("processes/test_demo.py",),
    "compiled programs behave alike": ("deploy/test_compiled.py", "project/test_compiled_modules.py"),
    "the package runs under systemd": (
        f"{PACKAGE}test_installing_starts_nothing",
        f"{PACKAGE}test_the_examples_run",
        f"{PACKAGE}test_removing_and_purging_keep_the_data",
    ),
}
"""The tests that CI adds to `make test`."""
VERSION_SENSITIVE = (
    "clientctl/cli/test_command_line.py",
    "clientctl/cli/test_verbs.py",
    "clientctl/recipes/",
    "clientctl/test_three_clients.py",
    "cluster/test_grpcio.py",
    "shared/gateway/",
    "shared/test_event_loop.py",
    "shared/tls/test_tls.py",
    "testing/",
)
"""The tests that depend most on the versions of Python and of the dependencies: the commands (click), TLS
(cryptography), threads, and whole servers."""
SAMPLES = {
    "promises": Part(Kind.SLOW | Kind.PROCESSES, sum(PROMISES.values(), ())),
    "versions": Part(Kind.QUICK, VERSION_SENSITIVE),
    "compiled": Part(Kind.QUICK, ("core/", "http2/", "kv/", "node/", "proxyd/", "shared/", "store/")),
    "further": Part(Kind.SLOW | Kind.PROCESSES, but=CONTAINERS),
}
"""Selections across the parts. `make check` narrows `further` down to the paths that a change calls for."""
