"""`bench`, which is also installed as `raftd-bench`: measures clusters, and runs some on this machine."""

import click

from raftd.shared.crashes import log_stacks_on_crash
from raftd.shared.systems import refuse_on_windows, refuse_without_lmdb

# ruff: noqa: E402
refuse_on_windows("bench", SystemExit)  # before the imports that would fail there
refuse_without_lmdb("bench", SystemExit)

from bench.cluster import cluster
from bench.compare import compare
from bench.demo import demo
from bench.disk import disk
from bench.failover import failover
from bench.generator.worker import worker
from bench.growth import growth
from bench.kubernetes import kubernetes
from bench.load import get, mixed, put, watch
from bench.measure import measure
from bench.profile import profile
from bench.report import report
from clientctl.cli.parsing import summary
from raftd.shared.settings.installed_version import installed_version


@click.group(context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(installed_version(), prog_name="bench")
def main() -> None:
    """Measure a running cluster, or run, show and measure one on this machine."""
    log_stacks_on_crash()


for command in (
    cluster,
    demo,
    measure,
    put,
    get,
    mixed,
    watch,
    failover,
    compare,
    growth,
    kubernetes,
    profile,
    report,
    disk,
    worker,
):
    command.short_help = summary(command)
    main.add_command(command)
