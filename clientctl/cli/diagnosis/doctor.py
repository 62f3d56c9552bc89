"""The `doctor` command: collects the servers' reports, and prints what `diagnosis` finds in them."""

import os
from pathlib import Path
lazy from contextlib import suppress
lazy from datetime import UTC, datetime

import click
lazy from cryptography import x509

from clientctl.arguments.endpoints import host_of
from clientctl.cli.command import subcommand, with_client
from clientctl.cli.global_flags import names_cluster, settings_of
from clientctl.cli.machines.plans import DIRECTORIES
from clientctl.cli.options import Directory
from clientctl.cli.output.formats import refuse_formats
from clientctl.cli.output.streams import DONE, NEGATIVE, say, write
from clientctl.cli.remedies import place_beside, place_of
from clientctl.cli.root import root
from clientctl.cli.settings import Settings
from raftd.shared.settings.loopback import is_loopback
from raftd.shared.systems import IS_WINDOWS
lazy from clientctl.cli.output import replies
lazy from clientctl.tools.certificates.authority import CertificatesRefused
lazy from clientctl.tools.doctor.broken_paths import survey_with_paths
lazy from clientctl.tools.doctor.cluster import diagnose
lazy from clientctl.tools.doctor.machines import (
    examine,
    examine_protection,
    examine_this_machine,
    is_set_up_without_backup,
)
lazy from clientctl.tools.machines.system_python.host import Refused
lazy from clientctl.tools.members.survey import Survey
lazy from raftd.shared.pb.table_pb2 import RevocationList
lazy from raftd.shared.tls.loader import parse_certificate, version_of
lazy from raftd.shared.tls.pem import plain_pem
lazy from raftd.shared.tls.reloader import expiry_warning

_SERVICE_SETTINGS = "/etc/raftd"
_BACKUP_SETTINGS = "/etc/raftd/backup.env"
_OPERATORS_SETTINGS = "root/clientctl.toml"
"""Within the directory of `setup`."""


@subcommand(root, "doctor")
@click.option("--no-backup", is_flag=True, help="Accept a cluster without continuous backup.")
@click.option(
    "--dir",
    "directory",
    type=Directory(exists=True),
    metavar="DIR",
    help="The directory of `setup`.  Default: certs, or else /etc/raftd/certs.",
)
def _doctor(settings: Settings, no_backup: bool, directory: Path | None) -> int:
    """Exits with 0 if all is well, and with 1 otherwise. It needs no quorum and no user, and a proxy is
    enough as an endpoint. Without endpoints and certificates, it takes the directory of `setup`, and checks
    the machines over SSH too: their ports, clocks, services and renewal. Otherwise it checks only this
    machine.
    """
    refuse_formats(settings, "table", "fields", "protobuf")
    context = click.get_current_context()
    if directory is None and not names_cluster(context):
        # On Windows, any user may create a folder \etc.
        trusted = [Path(path) for path in DIRECTORIES if not (IS_WINDOWS and path.startswith("/"))]
        directory = next((path for path in trusted if os.access(path / _OPERATORS_SETTINGS, os.R_OK)), None)
    if directory is not None and not IS_WINDOWS and (directory / "cluster.toml").exists():
        found = _survey_over_ssh(directory)
        settings = settings._replace(cert=str(directory / "root/client.crt"))
    else:
        settings = settings_of(context, str(directory / _OPERATORS_SETTINGS) if directory else "")
        found = _survey_directly(settings)
    found.own_warning = _own_certificate_warning(settings.cert)
    found.own_lists = _own_revocation_lists(settings.cert)
    found.is_run_by_hand = directory is None and _is_local(found) and not os.path.exists(_SERVICE_SETTINGS)
    is_described = not IS_WINDOWS and (directory is not None or not names_cluster(context))
    has_none = not no_backup and _has_no_backup(found, directory, is_described=is_described)
    diagnosis = diagnose(found, expects_backup=not (no_backup or has_none))
    place = place_of(settings) if directory is None else place_beside(directory)
    adapted = [problem._replace(remedy=place.format(problem.remedy)) for problem in diagnosis.problems]
    diagnosis = diagnosis._replace(problems=adapted)
    if has_none:
        diagnosis = diagnosis._replace(summary=f"{diagnosis.summary} No backup is set up.")
    if settings.write_out == "json":
        problems = [problem._asdict() for problem in diagnosis.problems]
        write(replies.json_line(diagnosis._asdict() | {"problems": problems}))
    else:
        lines = [
            f"{problem.subject}: {problem.problem}. Remedy: {problem.remedy}."
            for problem in diagnosis.problems
        ]
        lines.append(diagnosis.summary if lines else f"All is well. {diagnosis.summary}")
        printable = (
            "".join(character if character.isprintable() else "?" for character in line) for line in lines
        )
        write("".join(f"{line}\n" for line in printable).encode())
    return NEGATIVE if diagnosis.problems else DONE


def _has_no_backup(found: Survey, directory: Path | None, *, is_described: bool) -> bool:
    """True if no uploader reports, and none is expected."""
    if any(report.HasField("backup_age_ms") for _, report in found.servers()):
        return False
    if directory is None and _is_local(found) and not os.path.exists(_BACKUP_SETTINGS):
        return True  # somebody is trying raftd out
    if not is_described:
        return False

    return is_set_up_without_backup(directory)


def _is_local(found: Survey) -> bool:
    """True if the members serve only their own machine."""
    urls = [url for member in found.members for url in member.client_urls]
    return bool(urls) and all(is_loopback(host_of(url)) for url in urls)


def _survey_over_ssh(directory: Path) -> Survey:
    try:
        return examine(directory, survey_with_paths, say)
    except (CertificatesRefused, Refused, OSError, ValueError) as error:
        raise click.UsageError(str(error)) from None


def _survey_directly(settings: Settings) -> Survey:
    # Without the user: signing in needs a quorum, or a long wait.
    found = with_client(settings._replace(user="", password=""), survey_with_paths)
    if not IS_WINDOWS:
        found.machine_problems = list(examine_this_machine())
        if not names_cluster(click.get_current_context()):
            found.machine_problems += examine_protection(found)
    return found


def _own_revocation_lists(certificate: str) -> list[RevocationList]:
    """Return the authorities' lists, if the caller's certificate is in the directory that has them."""
    lists = []
    for path in Path(certificate).absolute().parent.parent.glob("authorities/*.crl") if certificate else ():
        with suppress(OSError, ValueError):  # the servers are still compared with each other
            authority = parse_certificate(path.with_name(f"{path.stem}-ca.crt").read_bytes())
            version = version_of(x509.load_pem_x509_crl(plain_pem(path.read_bytes())), authority)
            lists.append(RevocationList(**version._asdict()))
    return lists


def _own_certificate_warning(path: str) -> str:
    if not path:
        return ""
    own = parse_certificate(Path(path).read_bytes())
    return expiry_warning(path, own.not_valid_before_utc, own.not_valid_after_utc, datetime.now(UTC))
