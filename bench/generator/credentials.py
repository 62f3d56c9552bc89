"""How a load generator identifies itself to the servers."""

from collections.abc import Sequence
from typing import NamedTuple

from clientctl.client import Client
from clientctl.connection.link import Dial, dialling
from clientctl.tls import Tls, networks_of
from clientctl.user import User


class Credentials(NamedTuple):
    """The certificates, the user to log in as, and the networks that need no TLS; all are optional."""

    tls: Tls | None = None
    user: str = ""
    password: str = ""
    plaintext_networks: str = ""

    def client(self, endpoints: Sequence[str], timeout_s: float) -> Client:
        return Client(endpoints, timeout=timeout_s, **self._asdict())

    def dialling(self, dial: Dial | None = None) -> Dial:
        """Return a dial function whose connections share one login. `dial` replaces our own transport."""
        dial = dial or dialling(self.tls, networks_of(self.plaintext_networks))
        return User(self.user, self.password).dialling(dial) if self.user else dial
