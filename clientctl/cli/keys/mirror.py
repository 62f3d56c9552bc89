"""The verb make-mirror."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import click

from clientctl.cli.command import until_end_of, until_signal, verb, with_client
from clientctl.cli.options import INT64, combined, parse_bytes
from clientctl.cli.output.streams import Interrupted, say, say_error, write
from clientctl.cli.settings import Settings, parse_endpoints
from clientctl.config import MIRROR_REPORT_S, MirrorLimits
from clientctl.connection.endpoints import parse_endpoint

if TYPE_CHECKING:
    from clientctl.cli.connecting import VerbClient
    from clientctl.client import Client
    from clientctl.errors import InvalidRequest
    from clientctl.mirror import Mirror

_PLAINTEXT = "--dest-insecure-transport"


def add_verbs(group: click.Group) -> None:
    """Add the verb make-mirror to the root command."""
    operations_max = MirrorLimits().operations_max
    flags = combined(
        click.argument("destination", callback=_parse_destination),
        click.option("--prefix", default="", callback=parse_bytes, help="Mirror the keys that start so."),
        click.option(
            "--dest-prefix", default="", callback=parse_bytes, help="Put this in the place of --prefix."
        ),
        click.option("--no-dest-prefix", is_flag=True, help="Take --prefix away from the keys."),
        click.option(
            "--rev", type=INT64, default=0, help="Copy nothing, and make the changes from this revision on."
        ),
        click.option(
            "--max-txn-ops",
            type=click.IntRange(1, (1 << 31) - 1),
            default=operations_max,
            help=f"Changes in one transaction; {operations_max} if not given.",
        ),
        click.option("--dest-cacert", default="", help="As --cacert, for DESTINATION.", metavar="FILE"),
        click.option("--dest-cert", default="", help="As --cert, for DESTINATION.", metavar="FILE"),
        click.option("--dest-key", default="", help="As --key, for DESTINATION.", metavar="FILE"),
        click.option(
            "--dest-user", default="", help="As --user, for DESTINATION.", metavar="NAME[:PASSWORD]"
        ),
        click.option(
            "--dest-password", default="", help="As --password, for DESTINATION.", metavar="PASSWORD"
        ),
        click.option(
            _PLAINTEXT,
            is_flag=True,
            flag_value=True,
            default=True,
            help="Without certificates, connect in plaintext (to this machine only); =false forbids it.",
        ),
    )
    verb(group, "make-mirror")(flags(_make_mirror))


def _parse_destination(context: click.Context, parameter: click.Parameter, value: str) -> Sequence[str]:
    try:
        return parse_endpoints(value)
    except ValueError as error:
        raise click.BadParameter(str(error), context, parameter) from None


def _make_mirror(
    settings: Settings,
    destination: Sequence[str],
    prefix: bytes,
    dest_prefix: bytes,
    no_dest_prefix: bool,
    rev: int,
    max_txn_ops: int,
    **there: Any,
) -> int:
    """Copy all keys to the cluster DESTINATION, and then make each change there too, until interrupted.

    Every 30 seconds the number of mirrored keys is shown. The mirror goes on when connections or servers are
    lost, and misses no change. Leases are not mirrored, but the deletions at their end are. What else is at
    DESTINATION stays.
    """
    from clientctl.errors import InvalidRequest
    from clientctl.mirror import Mirror

    if no_dest_prefix and dest_prefix:
        raise click.UsageError("--dest-prefix and --no-dest-prefix exclude each other")
    new_prefix = b"" if no_dest_prefix else dest_prefix or prefix
    _check_places(settings.endpoints, destination, prefix, new_prefix)
    target = _client_of_destination(settings, destination, **there)

    async def run(source: "Client") -> int:
        async with target:
            await target.sign_in()
            mirror = Mirror(
                source,
                target,
                prefix=prefix,
                new_prefix=new_prefix,
                start_revision=rev,
                limits=MirrorLimits(operations_max=max_txn_ops),
                say=say,
            )
            try:
                await until_signal(lambda: until_end_of(lambda: _report(mirror), mirror.run))
            except InvalidRequest as error:
                say_error(_explained(error, mirror))
                return settings.not_done
        raise Interrupted(f"interrupted; {_how_to_go_on(mirror)}")

    return with_client(settings, run, writes=True)


def _client_of_destination(
    settings: Settings,
    destination: Sequence[str],
    *,
    dest_cacert: str,
    dest_cert: str,
    dest_key: str,
    dest_user: str,
    dest_password: str,
    dest_insecure_transport: bool,
) -> "VerbClient":
    """Return the client for the writes. Raises click's UsageError."""
    from clientctl.cli.connecting import VerbClient

    there = settings._replace(
        endpoints=tuple(destination),
        cacert=dest_cacert,
        cert=dest_cert,
        key=dest_key,
        user=dest_user,
        password=dest_password,
        insecure_transport=dest_insecure_transport,
    )
    try:
        return VerbClient(there)
    except click.UsageError as error:
        # The flags of this client have other names than those of the source's.
        raise click.UsageError(f"DESTINATION: {error.message.replace('--', '--dest-')}") from None


def _check_places(
    source: Sequence[str], destination: Sequence[str], prefix: bytes, new_prefix: bytes
) -> None:
    """Raise click's UsageError if the mirror would mirror its own writes for ever."""
    is_same = {parse_endpoint(one) for one in source} & {parse_endpoint(one) for one in destination}
    if is_same and (new_prefix.startswith(prefix) or prefix.startswith(new_prefix)):
        raise click.UsageError("DESTINATION is the source itself; a copy there needs another --dest-prefix")


async def _report(mirror: "Mirror") -> None:
    import trio

    while True:
        await trio.sleep(MIRROR_REPORT_S)
        write(b"%d\n" % mirror.count)


def _how_to_go_on(mirror: "Mirror") -> str:
    if mirror.next_revision:
        return f"to go on from here, start again with --rev {mirror.next_revision}"
    return "not all keys are copied"


def _explained(error: "InvalidRequest", mirror: "Mirror") -> str:
    from raftd.shared import errors

    if (error.code, error.text) == errors.TOO_MANY_OPERATIONS:
        return f"{error.text}: give a smaller --max-txn-ops"
    if error.code != errors.COMPACTED.code or not error.text.startswith(errors.COMPACTED.text):
        return error.text
    if not mirror.next_revision:
        return (
            "the source has compacted the revision that was being copied: start again, and if this repeats, "
            "have the source keep more history"
        )
    return (
        f"the source has compacted revision {mirror.next_revision}, which comes next: start again without "
        "--rev to copy all keys; those deleted in between stay at the destination until you delete them"
    )
