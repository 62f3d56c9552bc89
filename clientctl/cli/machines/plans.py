"""What `deliver`, `restore` and `teardown` share: they find the directory, show a plan, ask, and report."""

import os
import sys
from pathlib import Path
from typing import Final

import click

from clientctl.arguments.flags_and_toml import parse_interval
from clientctl.cli.options import Directory
from clientctl.cli.output.streams import say, write_line
lazy from clientctl.tools.certificates.issuing import CertificateDirectory
lazy from clientctl.tools.machines.describe.description import DescriptionFile
lazy from clientctl.tools.machines.describe.preparation import MachineFolders
lazy from clientctl.tools.machines.errors import InvalidSetup
lazy from clientctl.tools.machines.plan.outcomes import Outcomes
lazy from clientctl.tools.machines.plan.steps import Plan
lazy from clientctl.tools.machines.system_python.claim import MANIFEST_FILE

DIRECTORIES: Final = ("certs", "/etc/raftd/certs")
"""Where a cluster's directory is looked for: on a laptop, and on a machine that administers the cluster."""

directory_option: Final = click.option(
    "--dir",
    "given",
    type=Directory(),
    metavar="DIR",
    help="The directory created by `setup`.  Default: certs, or else /etc/raftd/certs.",
)
dry_run_option: Final = click.option(
    "--dry-run", is_flag=True, help="Print the plan without changing anything."
)
yes_option: Final = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
without_auth_option: Final = click.option(
    "--without-auth",
    is_flag=True,
    help="Leave authentication disabled in a new cluster, or in one where it has been turned off.",
)
software_option: Final = click.option(
    "--software",
    type=click.Path(exists=True, path_type=Path),
    metavar="PATH",
    help=(
        "The checkout, release archive or Debian package to install.  Default: for a new machine, the "
        "release that the other machines run; otherwise the source tree from which clientctl was installed."
    ),
)
pure_option: Final = click.option(
    "--pure/--no-pure",
    default=None,
    help=(
        "Build a checkout as plain Python, or compile it.  Default: the same as last time, or compiled on "
        "the first delivery."
    ),
)
wait_option: Final = click.option(
    "--wait",
    type=parse_interval,
    default="2m",
    show_default=True,
    metavar="DURATION",
    help=(
        "How long to wait for each of these: another delivery to finish, membership changes, each restarted "
        "node to catch up, the client machines to reach the cluster, and the backup."
    ),
)


def find_directory(given: Path | None) -> Path:
    return given or Path(next(filter(os.path.isdir, DIRECTORIES), DIRECTORIES[0]))


def refuse_both(*, enable_auth: bool, without_auth: bool) -> None:
    if enable_auth and without_auth:
        raise click.UsageError("give only one of --enable-auth and --without-auth")


def folders_of(certificates: CertificateDirectory) -> MachineFolders:
    """Return the machines' folders of a `setup` directory. Raises CertificatesRefused or OSError."""
    file = DescriptionFile(certificates.directory)
    if not file.exists and os.path.exists(MANIFEST_FILE):
        raise InvalidSetup(
            f"{file.path} does not exist; give --dir, or run this on the computer "
            "where you ran `clientctl setup`"
        )
    if not file.exists:
        raise InvalidSetup(f"{file.path} does not exist; give --dir, or run `clientctl setup`")
    description = file.description()
    return MachineFolders(certificates, description, description.certificate_days)


def is_interactive() -> bool:
    return all(stream is not None and stream.isatty() for stream in (sys.stdin, sys.stderr))


def approve(plan: Plan, *, dry_run: bool, asks: bool) -> bool:
    """Show a plan, and return whether to apply it. Raises CertificatesRefused if the person declines."""
    if plan.refusal:
        return False
    is_final = any(step.is_final for step in plan.steps)
    lines = []
    if plan.steps:
        legend = " (! marks permanent steps, wider access, and downgrades)" if is_final else ""
        lines.append(f"The plan{legend}:")
    lines += [f"{'! ' if step.is_final else ''}{step.name}: {step.text}" for step in plan.steps]
    lines += [f"{note}." for note in plan.notes]
    lines += [f"Warning: {warning}." for warning in plan.warnings]
    if not dry_run:
        lines += [f"Problem: {name}: {text}." for name, text in plan.problems]
    for line in lines:
        (print_line if dry_run else progress)(line)
    if dry_run:
        return False
    if is_final and asks:
        if not is_interactive():
            raise InvalidSetup("nothing was changed; confirm this plan in a terminal, or with --yes")
        if not click.confirm("Continue?", err=True):
            raise InvalidSetup("nothing was changed")
    return True


def report(outcomes: Outcomes, *, only_failures: bool) -> list[str]:
    """Print one line for each machine, and one more for each further failure. Return the names of the
    machines that failed."""
    for name, outcome in outcomes.by_name.items():
        failures = [f"FAILED: {failure}" for failure in outcome.failures]
        if failures or not only_failures:
            print_line(f"{name}: {'; '.join([*outcome.changes, *failures[:1]]) or outcome.summary}")
        for failure in failures[1:]:
            print_line(f"{name}: {failure}")
    return [name for name, outcome in outcomes.by_name.items() if outcome.failures]


def print_line(line: str) -> None:
    write_line(_printable(line))


def progress(line: str) -> None:
    say(_printable(line))


def _printable(line: str) -> str:
    return "".join(character if character.isprintable() else "?" for character in line)
