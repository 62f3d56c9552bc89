"""A program's current certificate: loaded at startup, reloaded when its files change, and with a warning
before it expires.

New files are used only after they have passed a handshake with themselves. Otherwise the cause is logged, and
the old certificate stays in use.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import trio

from raftd.shared.limits import REMINDER_S
from raftd.shared.log import get_logger
from raftd.shared.reasons import WarningKind
from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.containment import report
from raftd.shared.tls.credentials import TlsCredentials
from raftd.shared.tls.files import CertificateRefused, stamps_of
from raftd.shared.tls.identity import Identity
from raftd.shared.tls.limits import CERTIFICATES_POLL_S, NOT_RELOADED, RENEWAL_DUE
from raftd.shared.tls.loader import Material, NotValidYet, Usage, as_text, load, load_revocations
from raftd.shared.tls.options import CertificateFiles
from raftd.shared.tls.steady_clock import SteadyWallClock

log = get_logger()

CA_WARNING = timedelta(days=180)
"""How long before a CA expires the warnings begin. The period is long because replacing a CA takes an
operator three steps."""


class Certificates:
    """Holds a program's certificate, and reloads it.

    `material` is the certificate in use. `changed` is set, and replaced by a new event, after a reload.
    `rejection_reason` returns why an identity is wrong for this program, or an empty string. If
    `needs_identity` is False, the certificate need not have an identity.

    The constructor raises CertificateRefused. It reads files, so do not call it on the Trio thread of a
    program that is already serving.
    """

    def __init__(
        self,
        files: CertificateFiles,
        usages: Iterable[Usage],
        rejection_reason: Callable[[Identity], str],
        *,
        needs_identity: bool = True,
    ) -> None:
        self._files = files
        self._usages = tuple(usages)
        self._rejection_reason = rejection_reason
        self._needs_identity = needs_identity
        self._stamps = stamps_of(files.all)
        self._warned_at_s = float("-inf")
        self._refusal = ""
        """Why the current files were refused; empty if they are in use."""
        self.steady_time = SteadyWallClock()
        self.material = self._load()
        self.changed = trio.Event()
        self._log_incompatibilities()
        # Members trust one another's certificates, so they usually trust their own.
        if self.material.distrust and set(self._usages) == set(Usage):
            log.warning(
                f"{files.certificate} cannot be verified with {files.ca_file}: members may reject each other",
                reason=self.material.distrust,
            )

    @classmethod
    def given(
        cls,
        files: CertificateFiles | None,
        usages: Iterable[Usage],
        rejection_reason: Callable[[Identity], str],
        *,
        needs_identity: bool = True,
    ) -> Certificates | None:
        """Load the certificates, or return None for plaintext if no files are given."""
        return None if files is None else cls(files, usages, rejection_reason, needs_identity=needs_identity)

    async def credentials(self) -> TlsCredentials:
        """Return the current credentials, for a new connection."""
        return self.material.credentials

    async def run(self) -> None:
        """Watch the files for changes and the certificate for expiry, until cancelled."""
        while True:
            self._warn_if_due()
            await trio.sleep(CERTIFICATES_POLL_S)
            self.steady_time.follow()
            stamps = await trio.to_thread.run_sync(stamps_of, self._files.all)
            if stamps != self._stamps:
                await self.reload()

    async def reload(self) -> None:
        """Reload the files now. Errors are logged, not raised."""
        self._stamps = await trio.to_thread.run_sync(stamps_of, self._files.all)
        try:
            material = await trio.to_thread.run_sync(self._load_again)
        except CertificateRefused as refused:
            self._refusal = str(refused)
            log.error(f"{NOT_RELOADED}: the old ones stay in use", reason=self._refusal)
            # The issuer's clock is ahead, so the same files will soon be valid. Try them again at the next
            # poll.
            if isinstance(refused, NotValidYet):
                self._stamps = ()
            await self._reload_revocations()
            return
        except Exception as error:
            self._refusal = f"unexpected {type(error).__name__} in {', '.join(map(str, self._files.all))}"
            report("reload", error, reason=self._refusal)
            return
        self._refusal = ""
        self._use(material)

    async def _reload_revocations(self) -> None:
        """Reload only the revocation lists, so that a refused certificate does not delay a revocation."""
        with suppress(CertificateRefused):  # `reload` has already logged a refusal
            revocations = await trio.to_thread.run_sync(load_revocations, self._files, self.material)
            self._use(replace(self.material, revocations=revocations), "revocation lists reloaded")

    def _use(self, material: Material, event: str = "certificates reloaded") -> None:
        # `clientctl certs` never takes a revocation back, but other CAs drop expired certificates.
        former_revocations = self.material.revocations
        revocations = material.revocations.succeeding(
            former_revocations, may_shrink=material.identity is None
        )
        material = replace(material, revocations=revocations)
        if material == self.material:
            return
        self.material = material
        log.info(
            event,
            certificate=str(self._files.certificate),
            identity=str(material.identity or ""),
            expires=as_text(material.not_after),
            revoked=len(material.revocations.serials),
        )
        if revocations.unlisted:
            log.error("revocation list is out of date", reason=self._outdated_list_warning)
        elif dropped_count := len(former_revocations.serials - revocations.serials):
            log.warning("revocation list has shrunk", file=str(self._files.revoked), dropped=dropped_count)
        self._log_incompatibilities()
        self._warned_at_s = float("-inf")
        self._warn_if_due()
        changed, self.changed = self.changed, trio.Event()
        changed.set()

    @property
    def key_file(self) -> Path:
        return self._files.key

    @property
    def expires_s(self) -> int:
        """The expiry time, in seconds since 1970."""
        return int(self.material.not_after.timestamp())

    @property
    def warnings(self) -> dict[str, WarningKind]:
        """The problems that need an operator's attention, each with its kind."""
        refusal = self._refusal and f"{NOT_RELOADED}: {self._refusal}"
        kinds = dict.fromkeys((refusal, self._outdated_list_warning), WarningKind.NOT_RELOADED)
        kinds[self.warning] = WarningKind.CA_EXPIRES if self._ca_warning else WarningKind.RENEWAL_DUE
        return {warning: kind for warning, kind in kinds.items() if warning}

    @property
    def _ca_warning(self) -> str:
        if self.material.ca_validity is None:
            return ""
        start, end = self.material.ca_validity
        now = datetime.now(UTC)
        if end - now >= min(CA_WARNING, RENEWAL_DUE * (end - start)):
            return ""
        return (
            f"CA certificate {self._files.ca_file} {'expires' if end > now else 'expired'} at {as_text(end)}"
        )

    @property
    def _outdated_list_warning(self) -> str:
        if not (count := self.material.revocations.unlisted):
            return ""
        return (
            f"{NOT_RELOADED}: {self._files.revoked} is missing {count} of the revocations in force, which "
            "would be lifted by a restart; install the current list"
        )

    @property
    def warning(self) -> str:
        """What is due for renewal; empty if nothing is."""
        material = self.material
        now = datetime.now(UTC)
        # First, because no certificate outlives its CA, so renewing would not help.
        if warning := self._ca_warning:
            return warning
        if warning := expiry_warning(self._files.certificate, material.not_before, material.not_after, now):
            return warning
        next_update = material.revocations.next_update
        if next_update is not None and next_update < now:
            return f"the list {self._files.revoked} should have been renewed at {as_text(next_update)}"
        return ""

    def _log_incompatibilities(self) -> None:
        for incompatibility in self.material.incompatibilities:
            log.warning("TLS handshakes may fail", reason=incompatibility)

    def _warn_if_due(self) -> None:
        if (warning := self.warning) and current_time() - self._warned_at_s >= REMINDER_S:
            self._warned_at_s = current_time()
            log.warning("certificates need renewal", reason=warning)

    def _load(self) -> Material:
        files = self._files
        material = load(files, self._usages, datetime.now(UTC), needs_identity=self._needs_identity)
        if material.identity is None:
            return material
        if reason := self._rejection_reason(material.identity):
            raise CertificateRefused(f"{files.certificate} is for {material.identity}, {reason}")
        if files.ca_file is None:
            certificate_flag, _, ca_flag = files.flags
            raise CertificateRefused(
                f"--{certificate_flag} is given without --{ca_flag}; TLS needs all three, because "
                f"{files.certificate} is for {material.identity}, whose clients also have raftd identities"
            )
        return material

    def _load_again(self) -> Material:
        material = self._load()
        if (material.identity is None) is not (self.material.identity is None):
            change = "no identity any more" if material.identity is None else "an identity now"
            raise CertificateRefused(
                f"{self._files.certificate} has {change}, which changes who may connect; restart if that is "
                "intended"
            )
        if material.distrust and not self.material.distrust:
            raise CertificateRefused(
                f"{self._files.certificate} could no longer be verified with {self._files.ca_file} "
                f"({material.distrust}); correct one of them, or restart if that is intended"
            )
        return material


def expiry_warning(path: Path | str, not_before: datetime, not_after: datetime, now: datetime) -> str:
    """Return a warning if the certificate at `path` is due for renewal; otherwise an empty string."""
    if not_after - now > RENEWAL_DUE * (not_after - not_before):
        return ""
    return f"certificate {path} {'expires' if not_after > now else 'expired'} at {as_text(not_after)}"
