"""The `doctor` command: collects the servers' reports, and prints what `diagnosis` finds in them."""

from typing import TYPE_CHECKING

import click

from clientctl.cli.command import subcommand, with_client
from clientctl.cli.output.formats import refuse_formats
from clientctl.cli.output.streams import DONE, NEGATIVE, write
from clientctl.cli.settings import Settings

if TYPE_CHECKING:
    from clientctl.cli.admin.diagnosis import Survey
    from clientctl.client import Client

REPORT_TIMEOUT_S = 3.0


def add_commands(group: click.Group) -> None:
    """Add `doctor` to the root command."""
    no_backup = click.option("--no-backup", is_flag=True, help="Accept a cluster without continuous backup.")
    subcommand(group, "doctor")(no_backup(_doctor))


def _doctor(settings: Settings, no_backup: bool) -> int:
    """Check the cluster, and print each problem with its remedy.

    Exits with 0 if all is well, and with 1 otherwise. It needs no quorum and no user, and a proxy is enough
    as an endpoint.
    """
    from clientctl.cli.admin.diagnosis import diagnose
    from clientctl.cli.output import replies

    refuse_formats(settings, "table", "fields", "protobuf")
    # Without the user: signing in needs a quorum, or a long wait.
    found = with_client(settings._replace(user="", password=""), survey)
    found.own_warning = _own_certificate_warning(settings.cert)
    diagnosis = diagnose(found, expects_backup=not no_backup)
    if settings.write_out == "json":
        problems = [problem._asdict() for problem in diagnosis.problems]
        write(replies.json_line(diagnosis._asdict() | {"problems": problems}))
    else:
        lines = [f"{it.subject}: {it.problem}. Remedy: {it.remedy}." for it in diagnosis.problems]
        lines.append(diagnosis.summary if lines else f"All is well. {diagnosis.summary}")
        printable = ("".join(it if it.isprintable() else "?" for it in line) for line in lines)
        write("".join(f"{line}\n" for line in printable).encode())
    return NEGATIVE if diagnosis.problems else DONE


async def survey(client: "Client") -> "Survey":
    """Ask the endpoints, and then the members on which none of them has reported."""
    import trio

    from clientctl.cli.admin.diagnosis import Survey

    found = Survey()
    async with trio.open_nursery() as nursery:
        for endpoint in client.endpoints:
            nursery.start_soon(_ask, client, endpoint, found)
    async with trio.open_nursery() as nursery:
        for member in found.members:
            if member.id not in found.nodes and member.client_urls:
                nursery.start_soon(_ask, client, member.client_urls[0], found)
    return found


async def _ask(client: "Client", endpoint: str, found: "Survey") -> None:
    from clientctl.cli.output.streams import plain_reason
    from clientctl.connection.link import LEADER_TABLE
    from clientctl.errors import KeyValueError
    from raftd.shared import errors
    from raftd.shared.pb.table_pb2 import ReportRequest, ServerReport

    try:
        try:
            method = LEADER_TABLE["Report"]
            reply = await client.call_once(
                method, ReportRequest(), endpoint=endpoint, timeout=REPORT_TIMEOUT_S
            )
            found.add(endpoint, reply.servers)
        except KeyValueError as error:
            if error.code not in (errors.UNIMPLEMENTED, errors.PERMISSION_DENIED):
                raise
            # An earlier release, or an etcd.
            if table := await client.leader_table(endpoint, timeout=REPORT_TIMEOUT_S):
                found.add(endpoint, [ServerReport(table=table)])
            else:
                found.failures[endpoint] = "it is not a raftd or a proxyd"
    except (KeyValueError, ValueError) as error:
        found.failures[endpoint] = plain_reason(str(error))


def _own_certificate_warning(path: str) -> str:
    from datetime import UTC, datetime
    from pathlib import Path

    from raftd.shared.tls.loader import parse_certificate
    from raftd.shared.tls.reloader import expiry_warning

    if not path:
        return ""
    own = parse_certificate(Path(path).read_bytes())
    return expiry_warning(path, own.not_valid_before_utc, own.not_valid_after_utc, datetime.now(UTC))
