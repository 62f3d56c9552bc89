"""Makes the client of a verb from the global flags: its certificates, and the user whose calls it makes."""

import sys
from contextlib import AbstractAsyncContextManager, suppress
from typing import TYPE_CHECKING

import click

from clientctl.cli.output.streams import say
from clientctl.cli.settings import FLAGS, Settings
from clientctl.client import Client
from clientctl.config import CATCH_UP_REQUEST_S
from clientctl.connection import link as links
from clientctl.connection.endpoints import scheme_of
from clientctl.errors import KeyValueError
from clientctl.tls import check_transport
from raftd.shared import errors
from raftd.shared.pb.rpc_pb2 import ResponseHeader, StatusResponse
from raftd.shared.pb.table_pb2 import TableUpdate
from raftd.shared.transport.client.channel import connect
from raftd.shared.transport.tls.credentials import TlsCredentials

if TYPE_CHECKING:
    from clientctl.user import User


class VerbClient(Client):
    """A client for the global flags. Call `sign_in` first, so that a wrong password is told as such.

    The constructor raises click's UsageError if the settings do not fit together.
    """

    def __init__(self, settings: Settings) -> None:
        if settings.debug:
            _show(settings)
        try:
            self._user = _user(settings) if settings.user else None
            super().__init__(
                settings.endpoints,
                timeout=settings.timeout,
                dial_timeout=settings.dial_timeout,
                tls=settings.tls,
                dial=dialling(settings, self._user),
            )
        except ValueError as error:
            raise click.UsageError(str(error)) from None

    async def sign_in(self) -> None:
        """Sign in the user of --user, if one is given. Raises what `User.sign_in` does."""
        if self._user is not None:
            await self._user.sign_in(self)

    async def progress(self, endpoint: str, timeout: float) -> StatusResponse:
        """Return a server's status. A caller who is no user gets only the leader and the log indexes."""
        try:
            return await self.status(endpoint, timeout=timeout)
        except KeyValueError as error:
            table = await self._table_instead(error, endpoint, timeout)
        return StatusResponse(
            header=ResponseHeader(
                member_id=table.member_id or table.leader
            ),  # A proxy speaks for the leader.
            leader=table.leader,
            raftIndex=table.commit_index,
            raftAppliedIndex=table.applied_index,
        )

    async def member_urls(self) -> list[str]:
        """Return a client URL of each member that has one, also to a caller who is no user."""
        try:
            urls = [it.clientURLs for it in (await self.member_list(consistency="serializable")).members]
        except KeyValueError as error:
            urls = [it.client_urls for it in (await self._any_table_instead(error)).members]
        return [of_member[0] for of_member in urls if of_member]

    async def _any_table_instead(self, error: KeyValueError) -> TableUpdate:
        for endpoint in self.endpoints:
            with suppress(KeyValueError):
                return await self._table_instead(error, endpoint, CATCH_UP_REQUEST_S)
        raise error

    async def _table_instead(self, error: KeyValueError, endpoint: str, timeout: float) -> TableUpdate:
        """Return a server's leader table if `error` is a refusal for lack of a user. Otherwise raise it."""
        lacks_user = (error.code, error.text) in (errors.USER_EMPTY, errors.PERMISSION_DENIED_ERROR)
        if lacks_user and (table := await self.leader_table(endpoint, timeout=timeout)) is not None:
            return table
        raise error


def dialling(settings: Settings, user: "User | None" = None) -> links.Dial | None:
    """Return the function that dials, or None if a client has to choose it. Raises ValueError."""
    tls = settings.tls
    schemes = {scheme_of(endpoint) for endpoint in settings.endpoints}
    by_system = not tls and (
        not settings.insecure_transport or (settings.as_etcdctl and schemes == {"https"})
    )
    if settings.insecure_skip_tls_verify and (tls or by_system or "https" in schemes):
        raise ValueError(
            "--insecure-skip-tls-verify is not for clientctl: name the authority of the server's certificate "
            "with --cacert"
        )
    if by_system and "http" in schemes:
        raise ValueError("--insecure-transport=false excludes endpoints that begin with http://")
    if not by_system and user is None:
        return None
    if not by_system:
        check_transport(settings.endpoints, tls)
    dial = _by_authorities_of_the_system if by_system else links.dialling(tls)
    return dial if user is None else user.dialling(dial)


def _by_authorities_of_the_system(address: str) -> AbstractAsyncContextManager[links.Link]:
    return connect(address, credentials=TlsCredentials(), isolated=True)


def _user(settings: Settings) -> "User | None":
    """Return the user, or None for one without a password: such a user is known by the certificate.

    Asks for the password on a terminal if it is not given. Raises ValueError.
    """
    from clientctl.user import User

    name, separator, password = settings.user.partition(":")
    if separator and (password or not settings.password):
        return User(name, password) if password else None
    if settings.password:
        return User(name, settings.password)
    if sys.stdin is None or not sys.stdin.isatty():
        raise ValueError("--user needs a password: give --user NAME:PASSWORD, or --password")
    return User(name, str(click.prompt(f"Password of {name}", hide_input=True, err=True)))


def _show(settings: Settings) -> None:
    """Show the settings as variables, without the password."""
    for name, value in settings._asdict().items():
        if name in FLAGS:
            shown = ",".join(value) if isinstance(value, tuple) else str(value)
            if name == "password" and value:
                shown = "***"
            if name == "user":
                shown = shown.partition(":")[0]
            say(f"CLIENTCTL_{name.upper()}={shown}")
