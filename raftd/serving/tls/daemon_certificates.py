"""All certificates of one daemon."""

from contextlib import suppress

import trio

from raftd.serving.tls.refusal_log import RefusalLog
from raftd.shared.log import get_logger
from raftd.shared.reasons import WarningKind
from raftd.shared.settings.networks import Networks
from raftd.shared.settings.secret_files import is_in_private_directory, mode_if_exposed
from raftd.shared.tasks.containment import start_supervised
from raftd.shared.tls.loader import ListVersion
from raftd.shared.tls.reloader import Certificates


class DaemonCertificates:
    """Keeps a daemon's certificates up to date with their files. Each certificate is passed under the name of
    the metric that reports its expiry. `refusals` is shared by the guards of the daemon's ports. On
    `networks`, the daemon needs no certificates."""

    def __init__(self, networks: Networks = (), **by_counter: Certificates | None) -> None:
        self.plaintext_networks = [str(network) for network in networks]
        if networks:
            get_logger().warning(
                "plaintext is allowed: anyone on these networks can read the traffic and impersonate a "
                "member",
                networks=",".join(self.plaintext_networks),
            )
        self._in_use = {counter: reloader for counter, reloader in by_counter.items() if reloader is not None}
        self.refusals = RefusalLog()
        for key in dict.fromkeys(certificates.key_file for certificates in self._in_use.values()):
            # A key that cannot be opened has come from systemd, which keeps its copy private.
            with suppress(OSError), key.open("rb") as file:
                if (mode := mode_if_exposed(file.fileno())) and not is_in_private_directory(key):
                    get_logger().warning("a private key is readable by its group", file=str(key), mode=mode)

    async def run(self) -> None:
        """Reload the files when they change, until cancelled."""
        async with trio.open_nursery() as nursery:
            start_supervised(nursery, *[certificates.run for certificates in self._in_use.values()])

    async def reload(self) -> None:
        """Read the files now."""
        for certificates in self._in_use.values():
            await certificates.reload()

    def counters(self) -> dict[str, int]:
        expiries = {counter: certificates.expires_s for counter, certificates in self._in_use.items()}
        for counter, certificates in self._in_use.items():
            if validity := certificates.material.ca_validity:
                expiries[counter.replace("certificate", "authority")] = int(validity[1].timestamp())
        return {"calls_refused": self.refusals.count, **expiries}

    @property
    def name(self) -> str:
        """The daemon's name in its certificates; empty if they have none."""
        identities = (loaded.material.identity for loaded in self._in_use.values())
        return next((identity.name for identity in identities if identity is not None), "")

    def revocation_lists(self) -> list[ListVersion]:
        return [
            version for loaded in self._in_use.values() for version in loaded.material.revocations.versions
        ]

    def warnings(self) -> list[str]:
        """Return problems that need an operator's attention, for Maintenance.Status."""
        return [warning for warning, _ in self.warnings_with_kinds()]

    def warnings_with_kinds(self) -> list[tuple[str, WarningKind]]:
        return [pair for certificates in self._in_use.values() for pair in certificates.warnings.items()]
