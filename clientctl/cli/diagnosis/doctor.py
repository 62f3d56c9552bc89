"""The `doctor` command: collects the servers' reports, diagnoses them, and prints the problems."""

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
from clientctl.cli.output.streams import DONE, NEGATIVE, say, write
from clientctl.cli.remedies import place_beside, place_of
from clientctl.cli.root import root
from clientctl.cli.settings import Settings
from raftd.shared.settings.loopback import is_loopback
from raftd.shared.systems import IS_WINDOWS
lazy from clientctl.cli.output import replies
lazy from clientctl.tools.certificates.ca import CertificatesRefused
lazy from clientctl.tools.doctor.broken_paths import fetch_status_with_paths
lazy from clientctl.tools.doctor.cluster import Diagnosis, diagnose
lazy from clientctl.tools.doctor.machines import (
    examine,
    examine_protection,
    examine_this_machine,
    is_set_up_without_backup,
)
lazy from clientctl.tools.machines.system_python.host import Refused
lazy from clientctl.tools.members.cluster_status import ClusterStatus
lazy from raftd.shared.pb.table_pb2 import RevocationList
lazy from raftd.shared.tls.loader import parse_certificate, version_of
lazy from raftd.shared.tls.pem import plain_pem
lazy from raftd.shared.tls.reloader import expiry_warning

_SERVICE_SETTINGS = "/etc/raftd"
_BACKUP_SETTINGS = "/etc/raftd/backup.env"
_OPERATORS_SETTINGS = "root/clientctl.toml"
"""The operator's configuration file, relative to the directory that `setup` makes."""


@subcommand(root, "doctor", formats=("json",))
@click.option(
    "--no-backup", is_flag=True, help="Do not report the absence of a continuous backup as a problem."
)
@click.option(
    "--dir",
    "directory",
    type=Directory(exists=True),
    metavar="DIR",
    help="The directory created by `setup`.  Default: certs, or else /etc/raftd/certs.",
)
def _doctor(settings: Settings, no_backup: bool, directory: Path | None) -> int:
    """Exits with 0 if all is well, and with 1 otherwise. It requires neither a quorum nor a user, and a
    single proxy is enough as an endpoint. If no endpoints or certificates are given, it uses the directory
    created by `setup`, and also checks the machines over SSH: their ports, clocks, services and certificate
    renewal. Otherwise it checks only this machine.
    """
    if directory is None and not _names_cluster():
        directory = _default_directory()
    status, settings = _fetch_status(settings, directory)
    diagnosis = _diagnose(status, directory, accepts_no_backup=no_backup)
    # Remedies are commands, which need the right flags and paths to work where the user is.
    place = place_of(settings) if directory is None else place_beside(directory)
    problems = [problem._replace(remedy=place.format(problem.remedy)) for problem in diagnosis.problems]
    _print(diagnosis._replace(problems=problems), as_json=settings.write_out == "json")
    return NEGATIVE if problems else DONE


def _names_cluster() -> bool:
    """True if the user has said which cluster to check."""
    return names_cluster(click.get_current_context())


def _default_directory() -> Path | None:
    """Return the directory that `setup` has made, if it is in a usual place and we can read it."""
    for path in DIRECTORIES:
        if IS_WINDOWS and path.startswith("/"):
            continue  # any user may create \etc there, so it cannot be trusted
        if os.access(Path(path, _OPERATORS_SETTINGS), os.R_OK):
            return Path(path)
    return None


# Collecting the facts


def _fetch_status(settings: Settings, directory: Path | None) -> tuple[ClusterStatus, Settings]:
    """Return all that is known about the cluster, and the settings with which it was reached."""
    if directory is not None and not IS_WINDOWS and (directory / "cluster.toml").exists():
        status = _fetch_over_ssh(directory)
        settings = settings._replace(cert=str(directory / "root/client.crt"))
    else:
        settings_file = "" if directory is None else str(directory / _OPERATORS_SETTINGS)
        settings = settings_of(click.get_current_context(), settings_file)
        status = _fetch_directly(settings)
    # The servers cannot report these facts about the caller.
    if settings.cert:
        status.own_warning = _expiry_warning(settings.cert)
        status.own_lists = _revocation_lists_beside(settings.cert)
    status.is_run_by_hand = directory is None and _is_local(status) and not os.path.exists(_SERVICE_SETTINGS)
    return status, settings


def _fetch_over_ssh(directory: Path) -> ClusterStatus:
    try:
        return examine(directory, fetch_status_with_paths, say)
    except (CertificatesRefused, Refused, OSError, ValueError) as error:
        raise click.UsageError(str(error)) from None


def _fetch_directly(settings: Settings) -> ClusterStatus:
    # Do not log in: that needs a quorum, and `doctor` must work without one.
    status = with_client(settings._replace(user="", password=""), fetch_status_with_paths)
    if not IS_WINDOWS:
        status.machine_problems = list(examine_this_machine())
        if not _names_cluster():
            status.machine_problems += examine_protection(status)
    return status


def _revocation_lists_beside(certificate: str) -> list[RevocationList]:
    """Return the CAs' revocation lists, if the certificate is inside the directory that holds them."""
    lists = []
    for path in Path(certificate).absolute().parent.parent.glob("authorities/*.crl"):
        with suppress(OSError, ValueError):  # the servers' lists are still compared with each other
            ca = parse_certificate(path.with_name(f"{path.stem}-ca.crt").read_bytes())
            version = version_of(x509.load_pem_x509_crl(plain_pem(path.read_bytes())), ca)
            lists.append(RevocationList(**version._asdict()))
    return lists


def _expiry_warning(path: str) -> str:
    certificate = parse_certificate(Path(path).read_bytes())
    return expiry_warning(
        path, certificate.not_valid_before_utc, certificate.not_valid_after_utc, datetime.now(UTC)
    )


def _is_local(status: ClusterStatus) -> bool:
    """True if the members serve only their own machine."""
    urls = [url for member in status.members for url in member.client_urls]
    return bool(urls) and all(is_loopback(host_of(url)) for url in urls)


# Diagnosing


def _diagnose(status: ClusterStatus, directory: Path | None, *, accepts_no_backup: bool) -> Diagnosis:
    """Diagnose the cluster. A missing backup is a problem, unless the user accepts that or has evidently not
    set one up."""
    if accepts_no_backup:
        return diagnose(status, expects_backup=False)
    if not _is_meant_to_have_no_backup(status, directory):
        return diagnose(status, expects_backup=True)
    diagnosis = diagnose(status, expects_backup=False)
    return diagnosis._replace(summary=f"{diagnosis.summary} No backup is set up.")


def _is_meant_to_have_no_backup(status: ClusterStatus, directory: Path | None) -> bool:
    if any(report.HasField("backup_age_ms") for _, report in status.servers()):
        return False
    if directory is None and _is_local(status) and not os.path.exists(_BACKUP_SETTINGS):
        return True  # somebody is trying raftd out
    if IS_WINDOWS or (directory is None and _names_cluster()):
        return False  # we have no description of this cluster
    return is_set_up_without_backup(directory)


# Printing


def _print(diagnosis: Diagnosis, *, as_json: bool) -> None:
    if as_json:
        problems = [problem._asdict() for problem in diagnosis.problems]
        write(replies.json_line(diagnosis._asdict() | {"problems": problems}))
        return
    lines = [
        f"{problem.subject}: {problem.problem}. Remedy: {problem.remedy}." for problem in diagnosis.problems
    ]
    lines.append(diagnosis.summary if diagnosis.problems else f"All is well. {diagnosis.summary}")
    write("".join(f"{_without_control_characters(line)}\n" for line in lines).encode())


def _without_control_characters(line: str) -> str:
    """Replace unprintable characters by "?". A line can quote what servers and their clients have sent, which
    must not control the terminal."""
    return "".join(character if character.isprintable() else "?" for character in line)
