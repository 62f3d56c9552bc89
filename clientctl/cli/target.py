"""Decides which cluster a command acts on, and refuses the global flags that the command would ignore."""

import os
from collections.abc import Collection
from enum import Enum, auto
from typing import Final

import click

from clientctl.arguments.flags_and_toml import FLAGS
from clientctl.cli.global_flags import directory_of, forget_directory, names_cluster, settings_of, typed_flags
from clientctl.cli.output.formats import UnsupportedFormat
from clientctl.cli.parsing import follows_etcdctl
from clientctl.cli.settings import Settings
from raftd.shared.systems import IS_WINDOWS
lazy from clientctl.cli.machines.plans import find_directory
lazy from clientctl.cli.over_ssh import backup_of


class Target(Enum):
    """What a command acts on."""

    SERVERS = auto()
    """The servers that the endpoints or --dir name."""
    MACHINES = auto()
    """The machines described in a directory of `setup`, over SSH."""
    DIRECTORY = auto()
    """The files in a directory of `setup` or `certs init`."""
    ARGUMENTS = auto()
    """Only what its arguments name, from this computer."""


_TARGETS: Final = frozendict(
    **dict.fromkeys(("deliver", "restore", "teardown"), Target.MACHINES),
    **dict.fromkeys(("setup", "certs"), Target.DIRECTORY),
    **dict.fromkeys(("backup list", "backup restore", "backup verify"), Target.ARGUMENTS),
    **dict.fromkeys(("snapshot restore", "snapshot status"), Target.ARGUMENTS),
    **dict.fromkeys(("completion", "version"), Target.ARGUMENTS),
)
"""By command or group. All others act on servers."""
_HAVE_HEX: Final = frozenset(
    {"get", "put", "del", "ls", "txn", "watch", "history", "undelete", "lock", "elect", "member", "lease"}
)
_ONLY_ADVISE: Final = ("help", "etcdctl", "migrate")
_TIMEOUTS: Final = ("timeout", "dial_timeout")
_BACKUP_SETTINGS: Final = "/etc/raftd/backup.env"


def target_of(command: str) -> Target:
    """Return the `Target` of a command. `command` is a name such as `member list`."""
    return _TARGETS.get(command) or _TARGETS.get(command.partition(" ")[0], Target.SERVERS)


def decide_target(context: click.Context, formats: Collection[str]) -> Settings:
    """Return the settings of a command that is about to run. Raises click's UsageError if it would act on
    another cluster than the one that is named, ignore a flag, or print a format that is neither the simple
    one nor among its `formats`."""
    command = context.command_path.partition(" ")[2]
    directory = directory_of(context)
    if command in _ONLY_ADVISE:
        return settings_of(context)
    target = target_of(command)
    if directory and (url := context.params.get("url")) and command != "backup run":
        _refuse_remote_backup(directory, url)
    if directory and target is Target.ARGUMENTS:
        raise click.UsageError(
            "--dir has no effect, because this command does not contact a cluster; leave it out"
        )
    if command == "doctor" and directory and os.path.exists(f"{directory}/cluster.toml") and not IS_WINDOWS:
        target = Target.MACHINES
    if not follows_etcdctl(context):
        _refuse_ignored_flags(command, target, typed_flags(context), has_formats=bool(formats))
    if target is Target.MACHINES and not directory and names_cluster(context):
        raise click.UsageError(
            "this command acts on the cluster described in a directory, and ignores the endpoints in the "
            "environment; give --dir"
        )
    if target is not Target.SERVERS or command == "doctor":  # such commands open the directory themselves
        forget_directory(context)
    settings = settings_of(context, only_nodes=command == "snapshot save")
    if not follows_etcdctl(context):
        if typed_flags(context).get("password") and not settings.user:
            raise click.UsageError("--password has no effect without a user; give --user")
        if command == "snapshot save" and not names_cluster(context):
            _refuse_to_guess(settings)
    # A command with only one format ignores a format that comes from a file or a variable.
    if formats and settings.write_out not in ("simple", *formats):
        raise UnsupportedFormat(settings.write_out)
    return settings


def _refuse_ignored_flags(
    command: str, target: Target, typed: dict[str, object], *, has_formats: bool
) -> None:
    for name, value in typed.items():
        flag = next(spelling for spelling in FLAGS[name].spellings if spelling.startswith("--"))
        if name == "write_out":
            reason = "has only one output format" if value != "simple" and not has_formats else ""
        elif name == "hex":
            reason = "has no hexadecimal output" if value and not _is_in(command, _HAVE_HEX) else ""
        elif target is Target.SERVERS:
            reason = ""
        elif name in _TIMEOUTS:  # harmless for a command that makes no call
            reason = "has its own timeouts" if target is Target.MACHINES and command != "doctor" else ""
        elif target is Target.ARGUMENTS:
            reason = "does not contact a cluster"
        else:
            reason = "acts on the cluster described in the directory that you give with --dir"
        if reason:
            raise click.UsageError(f"{flag} has no effect, because this command {reason}")


def _is_in(command: str, names: Collection[str]) -> bool:
    return command in names or command.partition(" ")[0] in names


def _refuse_remote_backup(directory: str, url: str) -> None:
    """Raise UsageError if `url` is the cluster's backup directory on another machine, which cannot be read
    from here."""
    backup_url, machine = backup_of(directory)
    is_on_this_machine = os.path.exists(_BACKUP_SETTINGS) and os.path.isdir(url)
    if (
        backup_url.startswith("/")
        and os.path.normpath(url) == os.path.normpath(backup_url)
        and not is_on_this_machine
    ):
        raise click.UsageError(
            f"{backup_url} is on {machine}, and --dir does not read it over SSH; run this on {machine}, with "
            "sudo and without --dir"
        )


def _refuse_to_guess(settings: Settings) -> None:
    """Raise UsageError if `snapshot save` would use the default endpoint although a delivered cluster's
    directory is here. A snapshot of a local trial node could otherwise overwrite a snapshot of that
    cluster."""
    directory = find_directory(None)
    if (
        settings.endpoints == Settings().endpoints
        and not IS_WINDOWS
        and os.path.exists(directory / "founded")
    ):
        raise click.UsageError(
            f"specify the cluster: give --dir {directory}, or --endpoints {settings.endpoints[0]} for a "
            "server on this computer"
        )
