"""The `teardown` command, which uninstalls a cluster from its machines."""

from pathlib import Path
from typing import Final

import click

from clientctl.cli.command import subcommand
from clientctl.cli.machines import plans
from clientctl.cli.output.streams import NOT_DONE, say_error
from clientctl.cli.root import root
from clientctl.cli.security.certs import run_in_directory
from clientctl.cli.settings import Settings
lazy from clientctl.tools.certificates.issuing import CertificateDirectory
lazy from clientctl.tools.machines.ssh.logins import logins
lazy from clientctl.tools.machines.teardown import Deletions, Teardown

LOCK_WAIT_S: Final = 120.0


@subcommand(root, "teardown")
@plans.directory_option
@plans.dry_run_option
@plans.yes_option
@click.option("--delete-data", is_flag=True, help="Delete the nodes' data too.")
@click.option("--delete-backup", is_flag=True, help="Delete the backup too, unless it is in S3.")
def _teardown(
    settings: Settings, given: Path | None, dry_run: bool, yes: bool, delete_data: bool, delete_backup: bool
) -> int:
    """This shows a plan and asks for confirmation. It removes the services, programs, keys and settings,
    keeps the data and the backup, and lists everything that it leaves behind. As long as the data exists,
    `deliver` can bring the cluster back. Exits with 3 if a machine failed; run it again to resume.
    """
    failed: list[str] = []

    def tear_down(certificates: CertificateDirectory) -> None:
        folders = plans.folders_of(certificates)
        leftover_lines = []
        with logins(folders.description.ssh_key, plans.progress) as connections:
            teardown = Teardown(
                folders, connections, LOCK_WAIT_S, plans.progress, Deletions(delete_data, delete_backup)
            )
            if plans.approve(teardown.plan, dry_run=dry_run, asks=not yes):
                teardown.apply()
                leftover_lines = ["What is left:", *(f"  {line}" for line in teardown.leftovers())]
        failed.extend(plans.report(teardown.outcomes, only_failures=dry_run))
        for line in leftover_lines:
            plans.print_line(line)

    status = run_in_directory(plans.find_directory(given), tear_down)
    if failed:
        say_error(f"the teardown {'would fail' if dry_run else 'failed'} for {', '.join(failed)}")
    return NOT_DONE if failed else status
