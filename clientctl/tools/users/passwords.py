"""Changes a password, and finds out whether that has worked. etcd's API reports success even for a user who
was added without a password, and so can never have one."""

from contextlib import suppress

from clientctl.connection.administration import Administration
from clientctl.errors import KeyValueError
from raftd.shared import errors
from raftd.shared.pb.auth_pb2 import AuthUserChangePasswordResponse


async def change_password(
    client: Administration, name: str, password: str
) -> AuthUserChangePasswordResponse | None:
    """Return None if the user cannot have a password. Raises KeyValueError."""
    try:
        reply: AuthUserChangePasswordResponse = await client.call_auth(
            "UserChangePassword", name=name, password=password, must_take_effect=True
        )
    except KeyValueError as error:
        if errors.USER_WITHOUT_PASSWORD.matches(error):
            return None
        raise
    # etcd ignores `must_take_effect`, so try the password. That works only while authentication is enabled.
    with suppress(KeyValueError):
        if not await signs_in(client, name, password):
            return None
    return reply


async def signs_in(client: Administration, name: str, password: str) -> bool:
    """True if the password is accepted. Raises KeyValueError on other failures, for example if authentication
    is disabled."""
    try:
        await client.call_auth("Authenticate", name=name, password=password)
    except KeyValueError as error:
        if "authentication failed" in error.text:  # etcd has two such errors
            return False
        raise
    return True
