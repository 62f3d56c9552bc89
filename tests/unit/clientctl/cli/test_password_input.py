"""The password that `user add` and `user passwd` read from standard input."""

import codecs

import pytest

from clientctl.cli.limits import PASSWORD_BYTES_MAX
from clientctl.cli.security import user
from raftd.shared.pb.auth_pb2 import AuthUserChangePasswordResponse
from tests.unit.clientctl.command_line import CommandLine

pytestmark = pytest.mark.parametrize("subcommand", ["add", "passwd"])


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The passwords that would go to the server."""
    passwords = []

    async def change_password(client, name, password):
        passwords.append(password)
        return AuthUserChangePasswordResponse()

    monkeypatch.setattr(user, "change", lambda *_, password, **__: passwords.append(password) or 0)
    monkeypatch.setattr(user, "change_password", change_password)
    return passwords


@pytest.mark.parametrize(
    "saved",
    [
        "grün\n".encode(),
        "grün\r\n".encode(),
        codecs.BOM_UTF8 + "grün".encode(),
    ],
)
def test_a_file_as_people_save_it(
    clientctl: CommandLine, sent: list[str], subcommand: str, saved: bytes
) -> None:
    assert clientctl("user", subcommand, "joe", "--interactive=false", stdin=saved)[0] == 0
    assert sent == ["grün"]


@pytest.mark.parametrize(
    ("saved", "cause"),
    [
        ("grün\n".encode("latin-1"), "UTF-8"),
        ("пароль\n".encode("utf-16-le"), "UTF-8"),
        (b"x" * (PASSWORD_BYTES_MAX + 1), "longer than"),
        (b"\n", "empty"),
        ("grün\r\n".encode("utf-16"), "UTF-8"),
        ("grün\n".encode("utf-16-be"), "UTF-8"),
    ],
    ids=["latin-1", "utf-16 that does not show it", "long", "empty", "utf-16", "utf-16-be"],
)
def test_a_refusal_names_the_cause(
    clientctl: CommandLine, sent: list[str], subcommand: str, saved, cause
) -> None:
    status, _ = clientctl("user", subcommand, "joe", "--interactive=false", stdin=saved)
    assert status != 0
    assert cause in clientctl.stderr
    assert not sent


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_without_a_terminal_it_is_read_twice(clientctl, sent, subcommand, encoding):
    for text, status in (("a b\r\na b\r\n", 0), ("a\nb\n", 2), ("a\n", 2), ("", 2)):
        assert clientctl("user", subcommand, "joe", stdin=text.encode(encoding))[0] == status
    assert sent == ["a b"]
