"""Builds a command's client from the global flags, including its certificates and user."""

from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager, suppress

import click

from clientctl.arguments.endpoints import scheme_of
from clientctl.arguments.flags_and_toml import FLAGS
from clientctl.cli.certificate_warning import warn_of_certificate
from clientctl.cli.output.streams import say
from clientctl.cli.passwords import password_of
from clientctl.cli.settings import Settings
from clientctl.client import Client
from clientctl.config import CATCH_UP_REQUEST_S
from clientctl.connection import link as links
from clientctl.connection.advertised import urls_to_each_member
from clientctl.errors import KeyValueError
from clientctl.tls import check_transport, networks_of
from raftd.shared import errors
from raftd.shared.pb.rpc_pb2 import ResponseHeader, StatusResponse
from raftd.shared.pb.table_pb2 import TableUpdate
from raftd.shared.tls.credentials import TlsCredentials
from raftd.shared.transport.client.channel import connect
lazy from clientctl.cli import over_ssh
lazy from clientctl.user import User


class CommandClient(Client):
    """A client configured by the global flags. Call `sign_in` first, so that a wrong password is reported
    clearly.

    The constructor raises click's UsageError if the settings conflict.
    """

    def __init__(self, settings: Settings) -> None:
        if settings.debug:
            _print_settings(settings)
        warn_of_certificate(settings.tls)
        try:
            self._user = _user(settings) if settings.user else None
            super().__init__(
                settings.endpoints,
                timeout=settings.timeout,
                dial_timeout=settings.dial_timeout,
                tls=settings.tls,
                plaintext_networks=settings.plaintext_networks,
                dial=dialling(settings, self._user),
            )
        except ValueError as error:
            raise click.UsageError(str(error)) from None

    async def sign_in(self) -> None:
        """Log in as the --user, if one is given. Raises the same errors as `User.sign_in`."""
        if self._user is not None:
            await self._user.sign_in(self)

    async def progress(self, endpoint: str, timeout: float) -> StatusResponse:
        """Return a server's status. An unauthenticated caller gets only the leader and the log indexes."""
        try:
            return await self.status(endpoint, timeout=timeout)
        except KeyValueError as error:
            table = await self._fall_back_to_table(error, endpoint, timeout)
        member_id = table.member_id or table.leader  # a proxy stands in for the leader
        return StatusResponse(
            header=ResponseHeader(member_id=member_id),
            leader=table.leader,
            raftIndex=table.commit_index,
            raftAppliedIndex=table.applied_index,
        )

    async def member_urls(self) -> Sequence[str]:
        """Return one client URL for each member that has any. Works without authentication too."""
        try:
            reply = await self.member_list(consistency="serializable")
            cluster_id = reply.header.cluster_id
            urls = [(member.ID, member.clientURLs[:1]) for member in reply.members]
        except KeyValueError as error:
            table = await self._fall_back_to_any_table(error)
            cluster_id = table.cluster_id
            urls = [(member.id, member.client_urls[:1]) for member in table.members]
        return urls_to_each_member(urls, cluster_id)

    async def _fall_back_to_any_table(self, error: KeyValueError) -> TableUpdate:
        for endpoint in await self.race.live_first(self.endpoints):
            with suppress(KeyValueError):
                return await self._fall_back_to_table(error, endpoint, CATCH_UP_REQUEST_S)
        raise error

    async def _fall_back_to_table(self, error: KeyValueError, endpoint: str, timeout: float) -> TableUpdate:
        """If `error` is an authentication failure, fall back to the server's leader table. Otherwise raise
        it."""
        lacks_user = errors.USER_EMPTY.matches(error) or errors.PERMISSION_DENIED_ERROR.matches(error)
        if lacks_user and (table := await self.leader_table(endpoint, timeout=timeout)) is not None:
            return table
        raise error


def dialling(settings: Settings, user: User | None = None) -> links.Dial | None:
    """Return a dial function for these settings, or None to use the client's default. Raises ValueError."""
    tls = settings.tls
    schemes = {scheme_of(endpoint) for endpoint in settings.endpoints}
    uses_system_cas = not tls and (
        not settings.insecure_transport or (settings.as_etcdctl and schemes == {"https"})
    )
    if settings.insecure_skip_tls_verify and (tls or uses_system_cas or "https" in schemes):
        raise ValueError(
            "--insecure-skip-tls-verify is not supported: use --cacert to specify the CA that signed the "
            "server's certificate"
        )
    if uses_system_cas and "http" in schemes:
        raise ValueError("--insecure-transport=false cannot be used with endpoints that begin with http://")
    if not (uses_system_cas or user or settings.directory):
        return None
    networks = networks_of(settings.plaintext_networks)
    if not uses_system_cas:
        check_transport(settings.endpoints, tls, networks)
    if settings.directory:
        dial = over_ssh.dialling(settings)
    else:
        dial = _dial_with_system_cas if uses_system_cas else links.dialling(tls, networks)
    return dial if user is None else user.dialling(dial, has_other_endpoints=len(settings.endpoints) > 1)


def _dial_with_system_cas(address: str) -> AbstractAsyncContextManager[links.Link]:
    return connect(address, credentials=TlsCredentials(), isolated=True)


def _user(settings: Settings) -> User | None:
    """Return the user, or None for a user without a password, who is identified by certificate."""
    password = password_of(settings)
    return User(settings.user_name, password) if password else None


def _print_settings(settings: Settings) -> None:
    """Print the settings as environment variables, with the password masked."""
    for name, value in settings._asdict().items():
        if name in FLAGS:
            shown = ",".join(value) if isinstance(value, tuple) else str(value)
            if name == "password" and value:
                shown = "***"
            if name == "user":
                shown = shown.partition(":")[0]
            say(f"CLIENTCTL_{name.upper()}={shown}")
