"""`raftd-bench`: measures clusters, and runs temporary ones on this machine."""

from typing import Any

import click

from raftd.shared.crashes import log_stacks_on_crash
from raftd.shared.systems import refuse_on_windows, refuse_without_lmdb

# ruff: noqa: E402
refuse_on_windows("raftd-bench", SystemExit)  # before the imports that would fail there
refuse_without_lmdb("raftd-bench", SystemExit)

from bench.commands.cluster import cluster
from bench.commands.compare import compare
from bench.commands.demo import demo
from bench.commands.disk import disk
from bench.commands.failover.command import failover
from bench.commands.kubernetes import kubernetes
from bench.commands.load import get, mixed, put, watch
from bench.commands.measure import measure
from bench.commands.profile import profile
from bench.commands.report import report
from clientctl.cli.parsing import summary
from clientctl.files.standard_streams import replace_standard_streams
from raftd.shared.settings.installed_version import installed_version

_SUBJECTS = {
    "On your running cluster": (measure, failover, put, get, mixed, watch, kubernetes),
    "On a temporary cluster on this machine": (demo, cluster, compare, profile),
    "Without a cluster": (report, disk),
}
_EXAMPLES = (
    ("measure --local", "a temporary cluster"),
    ("measure", "the cluster that clientctl uses"),
    ("measure --dir certs --fault kill", "an installed cluster, over SSH"),
    ("put --clients 64 --seconds 30", "a single workload"),
    ("failover --local --trials 3", "start a cluster, kill leaders"),
)


class _Commands(click.Group):
    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        replace_standard_streams()
        return super().__call__(*args, **kwargs)

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the examples, the commands by subject, and the options. The commands stay in one indented
        section, as scripts that read the help expect."""
        with formatter.section("Examples"):
            for arguments, purpose in _EXAMPLES:
                formatter.write(f"  raftd-bench {arguments:33} # {purpose}\n")
        with formatter.section("Commands"):
            for subject, commands in _SUBJECTS.items():
                formatter.write_text(f"[{subject}]")
                formatter.write_dl([(f"{command.name:10}", summary(command)) for command in commands])
        click.Command.format_options(self, ctx, formatter)


@click.group(
    cls=_Commands,
    commands=[command for commands in _SUBJECTS.values() for command in commands],
    context_settings={"help_option_names": ["-h", "--help"]},
)
@click.version_option(installed_version(), prog_name="raftd-bench")
def main() -> None:
    """Measure the latency, throughput and failover time of raftd or etcd."""
    log_stacks_on_crash()
