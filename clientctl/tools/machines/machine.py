"""A machine of a cluster, and the different forms of its address."""

import ipaddress
from dataclasses import dataclass, field

from clientctl.tools.certificates.issuing import (
    Holder,
)
from raftd.shared.tls.identity import Role


@dataclass(frozen=True, slots=True)
class Machine:
    """A machine, which is dialled at its first host. `ssh` is empty if its folder is delivered by other
    means."""

    name: str
    role: Role
    hosts: tuple[str, ...]
    ssh: str
    host_keys: str = field(default="", compare=False)
    """Its public SSH keys as of the last delivery, by which it is recognized at a new address."""

    @property
    def holder(self) -> Holder:
        return Holder(self.name, self.role, self.hosts)


def is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def canonical(host: str) -> str:
    """Return the same text for all spellings of an address or host name."""
    return str(ipaddress.ip_address(host)) if is_address(host) else host.lower()
