"""The `lock` and `elect` commands."""

import os
from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext
from typing import Final

import click
lazy import trio
lazy from trio import sleep_forever

from clientctl.cli.command import race, subcommand, until_signal, with_client
from clientctl.cli.global_flags import typed_flags
from clientctl.cli.options import TTL, Quantity, parse_bytes, parse_name
from clientctl.cli.output.formats import REPLY_FORMATS, write_reply
from clientctl.cli.output.streams import DONE, WAIT_EXPIRED, Interrupted, say_error
from clientctl.cli.root import root
from clientctl.cli.settings import Settings
from clientctl.config import ELECTION_TTL_S, LOCK_TTL_S
lazy from clientctl.cli.jobs.supervisor import KILL_AFTER_S, Supervisor
lazy from clientctl.cli.locks.min_hold import held_for_at_least
lazy from clientctl.cli.locks.waiting import WaitExpired, after_wait
lazy from clientctl.cli.output import replies
lazy from clientctl.client import Client
lazy from clientctl.config import SUSPENSION_CHECK_S
lazy from clientctl.errors import LeaseLost
lazy from clientctl.leases import Lease
lazy from clientctl.recipes.holders import own_description
lazy from raftd.shared.errors import UNAVAILABLE
lazy from raftd.shared.pb.rpc_pb2 import RangeResponse

_TTL_HELP = (
    "How long after this program crashes the lock or leadership is released: seconds, or a duration such as "
    "2m."
)
_GRACE_SHARE: Final = 0.2
"""A command is stopped once only this share of the TTL remains. If a server is silent, the renewal is retried
at another server when a third of the TTL remains. A larger share could stop the command before that retry has
succeeded."""
_KILL_MARGIN_S: Final = 0.25
"""The time for finding and killing the command's processes."""


_DASH_ADVICE = "a command with flags must follow two dashes: lock NAME -- COMMAND…"


_NAME = click.argument("name", callback=parse_name)
_WAIT = click.option(
    "--wait",
    type=Quantity("s", click.FloatRange(min=0)),
    help=(
        "Give up after this long, and exit with status 75; 0 tries only once. Default: the value of "
        "--timeout if it is given on the command line, otherwise no limit."
    ),
)


@subcommand(root, "lock", formats=REPLY_FORMATS, dash_advice=_DASH_ADVICE)
@_NAME
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@click.option("--ttl", type=TTL, default=LOCK_TTL_S, help=_TTL_HELP)
@_WAIT
@click.option(
    "--min-hold",
    type=TTL,
    help="Keep the lock at least this long after it was taken, even if the command exits or fails earlier.",
)
def _lock(
    settings: Settings,
    name: bytes,
    command: Sequence[str],
    ttl: int,
    wait: float | None,
    min_hold: int | None,
) -> int:
    """Without a command, the holder's key is shown once the lock is held. A command receives the key and its
    revision in ETCD_LOCK_KEY and ETCD_LOCK_REV, and clientctl exits with its status. The key's value names
    the holder's host, process id and program, which a waiter prints on standard error.

    Signals are forwarded to the command and to any processes that it has started, and the lock is held until
    all of them have exited. If the lock cannot be renewed, they get SIGTERM in the last fifth of --ttl, and
    SIGKILL before it expires. If someone else deletes the lock, they get SIGTERM, and SIGKILL 5 seconds
    later.
    """
    wait = _wait_limit(settings, wait)
    status: int | None = None

    async def hold(client: Client) -> None:
        nonlocal status
        mutex = client.lock(name, ttl=ttl, timeout=wait)
        value = b"" if settings.as_etcdctl else own_description(_program_of(command))
        mutex.describe = lambda: value
        async with (
            after_wait(mutex, client, name, "the lock", is_quiet=_waits_quietly(settings, wait)) as lock,
            held_for_at_least(client, lock, value, min_hold) if min_hold else nullcontext(),
        ):
            if not command:
                status = DONE  # a signal is the regular way to release it
                _show_range(settings, await client.get(lock.key))
                await sleep_forever()
            variables = {"ETCD_LOCK_KEY": os.fsdecode(lock.key), "ETCD_LOCK_REV": str(lock.revision)}
            jobs = Supervisor(as_etcdctl=settings.as_etcdctl)
            result = await race(
                lambda: _fail_before_expiry(lock.lease, jobs),
                lambda: jobs.supervise(lambda: jobs.run(command, variables)),
            )
        if result is not None:
            status, problem = result
            if problem:
                say_error(problem)

    async def hold_until_signal(client: Client) -> int:
        await until_signal(lambda: hold(client), unless_ignored=bool(command))
        if status is None:
            raise Interrupted("interrupted; the lock is not held")
        return status

    return _run_until_wait_expires(settings, hold_until_signal)


def _program_of(command: Sequence[str]) -> str:
    # If a whole command line was accidentally quoted, `command[0]` includes its arguments, which may be
    # secrets.
    words = command[0].split() if command else []
    return os.path.basename(words[0]) if words else "clientctl"


async def _fail_before_expiry(lease: Lease, jobs: Supervisor) -> None:
    """Raise `LeaseLost` while there is still time to end the jobs before another client can get the lock."""
    grace_s = min(lease.ttl * _GRACE_SHARE, KILL_AFTER_S + _KILL_MARGIN_S)
    while (spare_s := lease.remaining_s - grace_s) > 0:  # noqa: ASYNC110 (it waits for a time)
        await trio.sleep(min(spare_s, SUSPENSION_CHECK_S))
    jobs.kill_at = trio.current_time() + lease.remaining_s - min(_KILL_MARGIN_S, grace_s / 2)
    raise LeaseLost(UNAVAILABLE, "the lock could not be renewed in time, so the command was stopped")


@subcommand(root, "elect", formats=REPLY_FORMATS)
@_NAME
@click.argument("value", required=False, callback=parse_bytes)
@click.option("-l", "--listen", is_flag=True, help="Show the leaders, without campaigning.")
@click.option("--ttl", type=TTL, default=ELECTION_TTL_S, help=_TTL_HELP)
@_WAIT
def _elect(
    settings: Settings, name: bytes, value: bytes | None, listen: bool, ttl: int, wait: float | None
) -> int:
    """Once elected, proclaim VALUE and lead until interrupted. With -l, show the leader's key and value, now
    and after each change.
    """
    if listen and value is not None:
        raise click.UsageError("a value is given, but -l only listens")
    if not listen and value is None:
        raise click.UsageError("elect needs a value, or -l")
    if listen and wait is not None:
        raise click.UsageError("--wait limits a campaign, but -l only listens")
    if not listen:
        wait = _wait_limit(settings, wait)

    async def campaign(client: Client) -> int:
        has_won = False

        async def lead() -> None:
            nonlocal has_won
            block = client.election(name, ttl=ttl).campaign(value or b"", timeout=wait)
            waiting = after_wait(
                block, client, name, "the leadership", is_quiet=_waits_quietly(settings, wait)
            )
            async with waiting as leadership:
                has_won = True
                _show_range(settings, await client.get(leadership.key))
                await sleep_forever()

        await until_signal(lead)
        if not has_won:
            raise Interrupted("interrupted; not elected")
        return DONE

    async def observe(client: Client) -> int:
        with client.election(name).observe() as observation:
            while True:
                _show_range(settings, await observation.receive())

    return _run_until_wait_expires(settings, observe if listen else campaign, writes=not listen)


def _wait_limit(settings: Settings, wait: float | None) -> float | None:
    """Return the time limit for waiting: --wait, or else a --timeout on the command line, because a user who
    types that flag expects it to limit the wait too. A timeout from a file or a variable is meant for short
    commands, and does not apply. Neither does the timeout when running as etcdctl."""
    if wait is None and not settings.as_etcdctl and "timeout" in typed_flags(click.get_current_context()):
        return settings.timeout
    return wait


def _waits_quietly(settings: Settings, wait: float | None) -> bool:
    return settings.as_etcdctl or wait == 0


def _run_until_wait_expires(
    settings: Settings, operate: Callable[[Client], Awaitable[int]], *, writes: bool = True
) -> int:
    try:
        return with_client(settings, operate, writes=writes)
    except WaitExpired as expired:
        say_error(str(expired))
        return WAIT_EXPIRED


def _show_range(settings: Settings, reply: RangeResponse) -> None:
    write_reply(settings, reply, lambda: replies.simple_range(reply, replies.show_as(hex=settings.hex)))
