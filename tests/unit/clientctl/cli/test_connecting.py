"""How the global flags choose plaintext, certificates and the user of an etcd."""

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any

import click
import pytest
from google.protobuf.descriptor import MethodDescriptor

from clientctl.arguments.flags_and_toml import name_and_password
from clientctl.arguments.precedence import merged
from clientctl.cli import passwords
from clientctl.cli.connecting import CommandClient, _dial_with_system_cas, dialling
from clientctl.cli.settings import Settings
from clientctl.connection import link
from clientctl.user import SignInFailed
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb import rpc_pb2
from raftd.shared.pb.auth_pb2 import AuthenticateRequest, AuthenticateResponse

HERE = Settings(endpoints=("127.0.0.1:1",))
THERE = Settings(endpoints=("example.org:1",))


def test_without_flags_the_client_chooses() -> None:
    assert dialling(HERE) is None
    assert dialling(HERE._replace(insecure_skip_tls_verify=True)) is None


@pytest.mark.parametrize(
    "settings",
    [
        HERE._replace(insecure_transport=False),
        THERE._replace(insecure_transport=False),
        Settings(endpoints=("https://example.org:1",), as_etcdctl=True),
    ],
)
def test_tls_by_the_cas_of_the_system(settings: Settings) -> None:
    assert dialling(settings) is _dial_with_system_cas


@pytest.mark.parametrize(
    ("settings", "complaint"),
    [
        (THERE, "plaintext is for loopback addresses only"),
        (THERE._replace(as_etcdctl=True), "plaintext is for loopback addresses only"),
        (THERE._replace(user="joe:pw"), "plaintext is for loopback addresses only"),
        (Settings(endpoints=("https://example.org:1",)), "needs certificates"),
        (
            Settings(endpoints=("http://127.0.0.1:1",), insecure_transport=False),
            "cannot be used with endpoints",
        ),
        (
            THERE._replace(insecure_transport=False, insecure_skip_tls_verify=True),
            "use --cacert to specify the CA that signed",
        ),
        (HERE._replace(user="joe"), "needs a password"),
    ],
)
def test_settings_that_do_not_fit_together(settings: Settings, complaint: str) -> None:
    with pytest.raises(click.UsageError, match=complaint):
        CommandClient(settings)


class Server:
    """A link to an etcd with authentication. Its token is the number of times that it was asked for one."""

    def __init__(self) -> None:
        self.asked = 0
        self.valid = ""
        self.refusal = "etcdserver: authentication failed"

    async def unary(
        self,
        method: MethodDescriptor,
        request: Any,
        *,
        timeout: float | None = None,
        metadata: Mapping[str, str] | None = None,
    ) -> Any:
        if isinstance(request, AuthenticateRequest):
            if (request.name, request.password) != ("joe", "pw"):
                raise Status(errors.INVALID_ARGUMENT, self.refusal)
            self.asked += 1
            self.valid = f"token {self.asked}"
            return AuthenticateResponse(token=self.valid)
        if (metadata or {}).get("token", "") != self.valid:
            raise Status(errors.UNAUTHENTICATED, "etcdserver: invalid auth token")
        return rpc_pb2.RangeResponse()


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Server:
    server = Server()

    @asynccontextmanager
    async def dial(address: str) -> AsyncIterator[Server]:
        yield server

    monkeypatch.setattr(link, "dial", dial)
    return server


@pytest.mark.parametrize(("user", "password"), [("joe:pw", ""), ("joe", "pw")])
async def test_each_call_has_the_token_of_the_user(server: Server, user: str, password: str) -> None:
    async with CommandClient(HERE._replace(user=user, password=password)) as client:
        await client.sign_in()
        for _ in range(2):
            await client.health("127.0.0.1:1")
        assert server.asked == 1
        server.valid = "the server has restarted"
        await client.health("127.0.0.1:1")
        assert server.asked == 2


async def test_a_wrong_password_is_certainly_not_done(server: Server) -> None:
    async with CommandClient(HERE._replace(user="joe:other")) as client:
        with pytest.raises(SignInFailed, match="authentication failed"):
            await client.sign_in()


async def test_a_server_without_authentication_wants_no_token(server: Server) -> None:
    server.valid = ""
    server.refusal = "etcdserver: authentication is not enabled"
    async with CommandClient(HERE._replace(user="joe:other")) as client:
        await client.sign_in()
        await client.health("127.0.0.1:1")


@pytest.mark.parametrize(
    ("lower", "higher", "meant"),
    [
        ({}, {"user": "team:ann", "password": "p"}, ("team:ann", "p")),
        ({}, {"user": "ann:p", "password": "p"}, ("ann", "p")),
        ({}, {"user": "ann:", "password": "p"}, ("ann", "p")),
        ({}, {"user": "ann:p:q"}, ("ann", "p:q")),
        ({"password": "etcdctl's"}, {"user": "team:ann"}, ("team:ann", "etcdctl's")),
        ({"password": "p"}, {"user": "root:q"}, ("root", "q")),
        ({"user": "root:q"}, {"password": "p"}, ("root", "q")),
        ({"user": "ann", "password": "p"}, {"user": "ann:q"}, ("ann", "q")),
        ({"user": "team:ann", "password": "p"}, {"user": "team:ann"}, ("team:ann", "p")),
        ({"user": "team:ann", "password": "p"}, {"password": "q"}, ("team:ann", "q")),
        ({"user": "team:ann", "password": "p"}, {"user": "team"}, ("team", None)),
    ],
)
def test_a_colon_belongs_to_the_name_if_the_password_comes_with_it(monkeypatch, lower, higher, meant):
    monkeypatch.setenv("ETCDCTL_PASSWORD", "etcdctl's")
    values = merged(lower, higher)
    assert name_and_password(values["user"], values.get("password", "")) == meant


def test_the_password_is_asked_once_for_each_cluster(monkeypatch):
    answers = iter(["first", "second"])
    monkeypatch.setattr(passwords, "ask", lambda _: next(answers))
    with click.Context(click.Command("get")):
        asked = [passwords.password_of(Settings(tuple(it), user="ann")) for it in ("ab", "ba", "c")]
    assert asked == ["first", "first", "second"]
