"""The `make-mirror` command."""

from collections.abc import Sequence
from typing import Any, Final

import click
lazy import trio

from clientctl.arguments.flags_and_toml import parse_endpoints
from clientctl.cli.command import race, subcommand, until_signal, with_client
from clientctl.cli.options import INT64, WholeNumber, parse_prefix
from clientctl.cli.output.streams import Interrupted, say, say_error, write
from clientctl.cli.root import root
from clientctl.cli.settings import Settings
from clientctl.config import MirrorLimits
lazy from clientctl.cli.connecting import CommandClient
lazy from clientctl.client import Client
lazy from clientctl.errors import Compacted, InvalidRequest
lazy from clientctl.mirror import Mirror
lazy from clientctl.recipes.mirror.checks import OtherKeys, OwnSource
lazy from raftd.shared import errors
lazy from raftd.shared.settings.sources import Given, respelled

MIRROR_REPORT_S: Final = 30.0
"""How often `make-mirror` prints the number of mirrored keys; the same as etcdctl."""

_PLAINTEXT_FLAG = "--dest-insecure-transport"
_OWN_SOURCE_TEXT = (
    "DESTINATION is the source itself; name the source with --endpoints, or give another --dest-prefix"
)

_OPERATIONS_MAX = MirrorLimits().operations_max


def _parse_destination(context: click.Context, parameter: click.Parameter, value: str) -> Sequence[str]:
    try:
        return parse_endpoints(value)
    except ValueError as error:
        raise click.BadParameter(str(error), context, parameter) from None


@subcommand(root, "make-mirror")
@click.argument("destination", callback=_parse_destination)
@click.option("--prefix", callback=parse_prefix, help="Mirror the keys with this prefix.")
@click.option(
    "--dest-prefix", callback=parse_prefix, help="Replace --prefix with this prefix at DESTINATION."
)
@click.option("--no-dest-prefix", is_flag=True, help="Strip --prefix from the keys.")
@click.option(
    "--rev",
    type=INT64,
    default=0,
    help="Replay changes from this revision, and copy only the keys with a lease.",
)
@click.option(
    "--keep-other-keys", is_flag=True, help="Start even if DESTINATION has keys that the source does not."
)
@click.option(
    "--max-txn-ops",
    type=WholeNumber(1, bits=32),
    default=_OPERATIONS_MAX,
    help=f"Maximum number of changes per transaction; default {_OPERATIONS_MAX}.",
)
@click.option("--dest-cacert", default="", help="Like --cacert, for DESTINATION.", metavar="FILE")
@click.option("--dest-cert", default="", help="Like --cert, for DESTINATION.", metavar="FILE")
@click.option("--dest-key", default="", help="Like --key, for DESTINATION.", metavar="FILE")
@click.option("--dest-user", default="", help="Like --user, for DESTINATION.", metavar="NAME[:PASSWORD]")
@click.option("--dest-password", default="", help="Like --password, for DESTINATION.", metavar="PASSWORD")
@click.option(
    _PLAINTEXT_FLAG,
    is_flag=True,
    flag_value=True,
    default=True,
    help="Connect in plaintext if no certificates are given (see --plaintext-networks); =false requires TLS.",
)
def _make_mirror(
    settings: Settings,
    destination: Sequence[str],
    prefix: bytes,
    dest_prefix: bytes,
    no_dest_prefix: bool,
    rev: int,
    keep_other_keys: bool,
    max_txn_ops: int,
    **dest_settings: Any,
) -> int:
    """The number of mirrored keys is shown every 30 seconds. The mirror survives connection and server
    failures without missing a change. The copy of a key that has a lease expires together with the original,
    or at most one TTL after the mirror stops or loses contact with the source.

    Without --rev, it refuses to start if DESTINATION has keys under the prefix that the source does not have,
    because they may have been deleted while no mirror was running.
    """
    if no_dest_prefix and dest_prefix:
        raise click.UsageError("--dest-prefix and --no-dest-prefix are mutually exclusive")
    new_prefix = b"" if no_dest_prefix else dest_prefix or prefix
    target = _destination_client(settings, destination, **dest_settings)

    async def run(source: Client) -> int:
        async with target:
            await target.sign_in()
            mirror = Mirror(
                source,
                target,
                prefix=prefix,
                new_prefix=new_prefix,
                start_revision=rev,
                keep_other_keys=keep_other_keys or settings.as_etcdctl,
                leases=not settings.as_etcdctl,
                limits=MirrorLimits(operations_max=max_txn_ops),
                say=say,
            )
            try:
                await until_signal(lambda: race(lambda: _report_count_periodically(mirror), mirror.run))
            except OwnSource:
                raise click.UsageError(_OWN_SOURCE_TEXT) from None
            except InvalidRequest as error:
                say_error(_explain_error(error, mirror))
                return settings.not_done
        raise Interrupted(f"interrupted; {_resume_hint(mirror)}")

    return with_client(settings, run, writes=True)


def _destination_client(
    settings: Settings,
    destination: Sequence[str],
    *,
    dest_cacert: str,
    dest_cert: str,
    dest_key: str,
    dest_user: str,
    dest_password: str,
    dest_insecure_transport: bool,
) -> CommandClient:
    """Return the client for the destination. Raises click's UsageError."""
    dest_settings = settings._replace(
        endpoints=tuple(destination),
        directory="",
        cacert=dest_cacert,
        cert=dest_cert,
        key=dest_key,
        user=dest_user,
        password=dest_password,
        insecure_transport=dest_insecure_transport,
    )
    try:
        return CommandClient(dest_settings)
    except click.UsageError as error:
        flags = ("cacert", "cert", "key", "user", "password", "insecure-transport")
        message = respelled(error.message, {flag: Given("", f"--dest-{flag}") for flag in flags}, flags)
        raise click.UsageError(f"DESTINATION: {message}") from None


async def _report_count_periodically(mirror: Mirror) -> None:
    while True:
        await trio.sleep(MIRROR_REPORT_S)
        write(b"%d\n" % mirror.count)


def _resume_hint(mirror: Mirror) -> str:
    if mirror.next_revision:
        return f"to resume, start again with --rev {mirror.next_revision}"
    return "not all keys have been copied"


def _explain_error(error: InvalidRequest, mirror: Mirror) -> str:
    if isinstance(error, OtherKeys):
        return (
            f"{error.text}; to resume an earlier mirror with its deletions, give --rev; otherwise delete "
            "such keys at DESTINATION, or give --keep-other-keys"
        )
    if errors.TOO_MANY_OPERATIONS.matches(error):
        return f"{error.text}: give a smaller --max-txn-ops"
    if not (isinstance(error, Compacted) or errors.COMPACTED.matches(error)):
        return error.text
    if not mirror.next_revision:
        return (
            "the source has compacted the revision that was being copied: start again, and if this happens "
            "again, increase the source's history retention"
        )
    return (
        f"the source has compacted revision {mirror.next_revision}, which the mirror needs next: start "
        "again without --rev to copy all keys"
    )
