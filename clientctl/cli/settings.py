"""The values of the global flags. `clientctl.arguments.flags_and_toml` declares the flags, and `precedence`
combines them with the environment and the configuration files.

As in etcdctl, they may appear before or after the command. This module avoids slow imports.
"""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple
lazy import shlex

from clientctl.arguments.default_timeouts import DIAL_TIMEOUT_S, TIMEOUT_S
from clientctl.arguments.flags_and_toml import DEFAULT_ENDPOINTS, WriteOut, name_and_password
from clientctl.cli.output.streams import DONE, ETCDCTL_ERROR, NEGATIVE, NOT_DONE
lazy from clientctl.tls import Tls

ETCDCTL: Final = "etcdctl"
"""Invoked under this name, the program uses etcdctl's exit statuses and messages."""


class Settings(NamedTuple):
    """The values of the global flags. Times are in seconds."""

    endpoints: tuple[str, ...] = DEFAULT_ENDPOINTS
    write_out: WriteOut = "simple"
    timeout: float = TIMEOUT_S
    dial_timeout: float = DIAL_TIMEOUT_S
    hex: bool = False
    cacert: str = ""
    cert: str = ""
    key: str = ""
    user: str = ""
    """The user to log in as: `name` or `name:password`."""
    password: str = ""
    insecure_transport: bool = True
    """False to use TLS even for endpoints without a scheme or certificates."""
    plaintext_networks: str = ""
    insecure_skip_tls_verify: bool = False
    debug: bool = False
    directory: str = ""
    """The directory of `setup` (--dir), if the servers are to be reached over SSH."""
    as_etcdctl: bool = False
    """True if the program was invoked as etcdctl, and so uses its exit statuses and messages."""

    @property
    def negative(self) -> int:
        """The exit status for a missing key, an expired lease or a false condition. etcdctl exits with 0."""
        return DONE if self.as_etcdctl else NEGATIVE

    @property
    def not_done(self) -> int:
        """The exit status if a server rejected or failed the request."""
        return ETCDCTL_ERROR if self.as_etcdctl else NOT_DONE

    @property
    def hex_leases(self) -> bool:
        """True if JSON shows lease ids as hexadecimal strings, as --lease takes them. As numbers, they are
        too large for jq."""
        return self.hex and not self.as_etcdctl

    @property
    def user_name(self) -> str:
        return name_and_password(self.user, self.password)[0]

    @property
    def tls(self) -> Tls:
        """The certificate paths; falsy if none are given."""
        return Tls(self.cacert, self.cert, self.key)

    def cluster_flags(self) -> list[str]:
        """Return the flags that direct another command to this cluster. They omit the password."""
        if self.directory:
            return [f"--dir={self.directory}"]
        values = {
            "--endpoints": ",".join(self.endpoints),
            "--user": self.user_name,
            "--plaintext-networks": self.plaintext_networks,
            "--cacert": self.cacert,
            "--cert": self.cert,
            "--key": self.key,
            "--insecure-transport": "" if self.insecure_transport else "false",
        }
        return [f"{name}={value}" for name, value in values.items() if value]

    def how_to_delete(self, prefix: str) -> str:
        return self.command_for(prefix, "del")

    def command_for(self, prefix: str, *words: str) -> str:
        """Return a command such as `del` for a prefix in this cluster."""
        flags = self.cluster_flags()
        arguments = [*flags, "--", prefix] if prefix.startswith("-") else [prefix, *flags]
        return shlex.join(["clientctl", *words, "--prefix", *arguments])


def settings_from(values: Mapping[str, Any], *, as_etcdctl: bool = False) -> Settings:
    """Build settings from flag values, ignoring flags that have no effect."""
    known = {name: value for name, value in values.items() if name in Settings._fields}
    return Settings(**known, as_etcdctl=as_etcdctl)
