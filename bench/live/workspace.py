"""The keys of one run: a fresh prefix, which is deleted afterwards."""

import re
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace

import click
import trio

from bench import config
from bench.generator.endpoint_check import Denied, IsEtcd, NoServer, check_endpoints
from bench.generator.workload import Workload
from bench.signals import cancel_at_signal
from clientctl.cli.own_permissions import explain_denial
from clientctl.cli.settings import Settings
from clientctl.client import Client
from clientctl.errors import InvalidRequest, KeyValueError
from clientctl.requests import prefix_end
from clientctl.tools.permissions import permissions_of, user_name
from raftd.shared import errors
from raftd.shared.pb.auth_pb2 import Permission


def below_fresh_prefix(workload: Workload) -> Workload:
    """Return the workload with a prefix below its own, which no other run or program uses."""
    return replace(workload, prefix=f"{workload.prefix}bench-{secrets.token_hex(6)}/")


def chosen_part(prefix: str) -> str:
    """Return a prefix without the random part that `below_fresh_prefix` has added."""
    return re.sub(r"bench-[0-9a-f]{12}/$", "", prefix)


async def own_prefix(workload: Workload) -> str | None:
    """Return a prefix that the user may read and write, if they may not use the default one. Return None if
    the default prefix is allowed, if the user has no suitable prefix, or if the permissions cannot be
    read."""
    certificate = workload.tls.cert if workload.tls else ""
    if not (workload.user or certificate):
        return None
    async with workload.credentials.client(workload.endpoints, workload.timeout_s) as client:
        try:
            if not await _is_denied(client, workload):
                return None
            permissions = await permissions_of(client, await user_name(workload.user, certificate))
        except KeyValueError, OSError, ValueError:
            return None  # the run meets the same problem, and reports it
    for permission in permissions or ():
        has_usable_length = 0 < len(permission.key) <= config.PREFIX_BYTES_MAX
        is_prefix = has_usable_length and permission.range_end == prefix_end(permission.key)
        if is_prefix and permission.permType == Permission.READWRITE:
            with suppress(UnicodeDecodeError):
                return permission.key.decode()
    return None


async def _is_denied(client: Client, workload: Workload) -> bool:
    """Try the workload's kind of access on a key that does not exist. Raises KeyValueError."""
    key = below_fresh_prefix(workload).key_prefix
    try:
        await (client.get(key) if workload.operation == "get" else client.delete(key))
    except InvalidRequest as error:
        return error.code == errors.PERMISSION_DENIED
    return False


async def choose_prefix(workload: Workload, prefix: str | None) -> Workload:
    """Return the workload with a fresh prefix within `prefix`, by default within one that the user has."""
    prefix = prefix or await own_prefix(workload) or Workload.DEFAULT_PREFIX
    return below_fresh_prefix(replace(workload, prefix=prefix))


async def announce_and_probe(workload: Workload, *, may_switch_protocol: bool = False) -> Workload:
    """Say which cluster is about to be loaded, and check that it answers. With `may_switch_protocol`, the
    result uses etcd's calls if the servers know no others. Raises NoServer."""
    user = f" as {workload.user}" if workload.user else ""
    security = "with TLS" if workload.tls else "in plaintext"
    click.echo(f"Loading {', '.join(workload.endpoints)} {security}{user}, under {workload.prefix}", err=True)
    try:
        problems = await check_endpoints(workload)
    except IsEtcd:
        if not may_switch_protocol:
            raise
        workload = replace(workload, protocol="etcd")
        problems = await check_endpoints(workload)
    except NoServer as refusal:
        raise await _explain_refusal(refusal, workload) from None
    for problem in problems:
        click.echo(f"Warning: {problem}", err=True)
    return workload


async def _explain_refusal(refusal: NoServer, workload: Workload) -> NoServer:
    """Return the refusal. If its cause is a missing permission, add what the user is permitted to do."""
    if isinstance(refusal, Denied):
        async with workload.credentials.client(workload.endpoints, workload.timeout_s) as client:
            await explain_denial(refusal, client, _settings_of(workload))
    return NoServer(". ".join([str(refusal), *getattr(refusal, "__notes__", ())]))


def how_to_delete(workload: Workload) -> str:
    """Return the command that deletes the workload's keys from its cluster. It omits the password."""
    return _settings_of(workload).how_to_delete(workload.prefix)


def _settings_of(workload: Workload) -> Settings:
    networks = workload.credentials.plaintext_networks
    settings = Settings(
        workload.endpoints, user=workload.user, password=workload.password, plaintext_networks=networks
    )
    if tls := workload.tls:
        settings = settings._replace(cacert=tls.cacert, cert=tls.cert, key=tls.key)
    return settings


@asynccontextmanager
async def removed_afterwards(workload: Workload) -> AsyncIterator[None]:
    """Delete the workload's prefix when the block ends, even after an error or a cancellation. If the user
    may not delete it, NoServer is raised before the block runs."""
    async with workload.credentials.client(workload.endpoints, config.CLEANUP_S) as client:
        try:
            await client.delete(workload.key_prefix, prefix=True)
        except InvalidRequest as error:
            kind = Denied if error.code == errors.PERMISSION_DENIED else NoServer
            refusal = kind(f"cannot write under {workload.prefix}: {error}; choose a different --prefix")
            raise await _explain_refusal(refusal, workload) from None
        except KeyValueError as error:
            raise NoServer(f"the cluster is not accepting writes: {error}") from None
        try:
            yield
        finally:
            # Why keys may be left; empty once a delete has found none.
            reason = "new keys keep appearing"
            with trio.move_on_after(config.CLEANUP_S, shield=True):
                while reason:
                    # A write that was cut off may still arrive.
                    await trio.sleep(config.CLEANUP_PAUSE_S)
                    try:
                        if not (await client.delete(workload.key_prefix, prefix=True)).deleted:
                            reason = ""
                    except KeyValueError as error:
                        reason = str(error)
            if reason:
                text = (
                    f"Warning: some keys were left behind ({reason}); delete them with: "
                    f"{how_to_delete(workload)}"
                )
                click.echo(text, err=True)


async def in_workspace(workload: Workload, run: Callable[[], Awaitable[None]]) -> None:
    """Await `run` until it ends or a signal arrives, and then delete the workload's prefix."""
    async with trio.open_nursery() as nursery:
        run_scope = trio.CancelScope()
        nursery.start_soon(cancel_at_signal, run_scope)
        async with removed_afterwards(workload):
            with run_scope:
                await run()
        nursery.cancel_scope.cancel()
