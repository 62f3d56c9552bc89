"""Installs a machine's certificates, keys and revocation lists. No other code writes these files.

`receiver` calls this for `deliver` and `configure.sh`. The renewal runs it, with a tar archive of the
machine's folder on standard input, and then ignores any keys in the archive:

    python -m clientctl.tools.machines.raftd_python.certificate_files TLS_DIRECTORY OPERATOR_DIRECTORY
"""

import io
import os
import sys
import tarfile
import time
from collections.abc import Mapping
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path
from typing import IO, Final

from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from clientctl.tools.certificates.revocation_lists import are_foreign, drops_revocations, lists_by
from clientctl.tools.machines.system_python.host import Refused, decoded, read_text, write_text
from clientctl.tools.machines.system_python.systemd import Systemd

_CA_FILES: Final = ("client-ca.crt", "peer-ca.crt", "server-ca.crt", "operator/server-ca.crt")
_CA_BY_LIST: Final = {"client.crl": "client-ca.crt", "peer.crl": "peer-ca.crt"}
_CERTIFICATE_BY_KEY: Final = {
    f"{kind}.key": f"{kind}.crt" for kind in ("client", "peer", "server", "operator/client")
}
NAMES: Final = (*_CA_FILES, *_CA_BY_LIST, *(name for pair in _CERTIFICATE_BY_KEY.items() for name in pair))
"""The files that are installed, in this order. A program that reads a new key before its certificate is
installed sees the mismatch, and retries."""
ARCHIVE_BYTES_MAX: Final = 16 * 1024 * 1024
_BAD_CONFIGURATION: Final = "2"
"""The exit status after which systemd does not restart a service."""


class _Verdict(Enum):
    """Whether an offered file is installed, or why the machine keeps its own."""

    INSTALL = auto()
    UNCHANGED = auto()
    DROPS_REVOCATIONS = auto()
    """A revocation list that lacks a revocation of the installed list."""
    DAMAGED = auto()
    """A list that its CA has not signed."""
    INSTALLED_IS_NEWER = auto()
    """A certificate that the machine has in a later version."""
    KEY_MISMATCH = auto()
    """A key that does not belong to its certificate."""
    COUNTERPART_KEPT = auto()
    """The CA of a list that drops revocations, or the certificate of a mismatched key."""


def _judge(installed: Mapping[str, str], offered: Mapping[str, str]) -> dict[str, _Verdict]:
    """Return the verdict on each of `NAMES`."""
    resulting = {**installed, **offered}
    verdicts = {
        name: _Verdict.UNCHANGED if resulting[name] == installed[name] else _Verdict.INSTALL for name in NAMES
    }
    for name, ca in _CA_BY_LIST.items():
        if drops_revocations(resulting[ca], installed[name], resulting[name]):
            verdicts[name], verdicts[ca] = _Verdict.DROPS_REVOCATIONS, _Verdict.COUNTERPART_KEPT
        # If nothing is revoked, a damaged list drops no revocation, so it needs a check of its own.
        elif lists_by(resulting[ca], installed[name]) and not lists_by(resulting[ca], resulting[name]):
            verdicts[name] = _Verdict.DAMAGED
    for key, certificate in _CERTIFICATE_BY_KEY.items():
        if (key in offered or certificate in offered) and not _matches_key(
            resulting[certificate], resulting[key]
        ):
            verdicts[key], verdicts[certificate] = _Verdict.KEY_MISMATCH, _Verdict.COUNTERPART_KEPT
        if _is_newer(installed[certificate], resulting[certificate]):
            verdicts[certificate] = _Verdict.INSTALLED_IS_NEWER
    return verdicts


class CertificateFiles:
    """Compares the `offered` texts with the installed files, by their names in a folder. Names that are not
    in `NAMES` are ignored. May raise OSError."""

    def __init__(self, offered: Mapping[str, str], tls: Path, operator: Path) -> None:
        self._tls, self._operator = tls, operator
        self._offered = {name: offered[name] for name in NAMES if name in offered}
        self.installed = {name: read_text(self.path(name)) or "" for name in NAMES}
        old = self.installed
        new = self.installed | self._offered
        self.foreign = [name for name in _CA_FILES if are_foreign(old[name], new[name])]
        """The offered CA files that have no CA key in common with the installed ones."""
        self._verdicts = _judge(self.installed, self._offered)
        self.shrinking = self._names_with(_Verdict.DROPS_REVOCATIONS)
        self.newer = self._names_with(_Verdict.INSTALLED_IS_NEWER)
        self.changed = self._names_with(_Verdict.INSTALL)
        """What `install` writes."""

    def _names_with(self, verdict: _Verdict) -> list[str]:
        return [name for name in NAMES if self._verdicts[name] is verdict]

    def path(self, name: str) -> Path:
        return (self._operator if "/" in name else self._tls) / Path(name).name

    def install(self, group: str, *, takes_over: bool = False) -> None:
        """Write `changed`. Raises Refused, and writes nothing, for foreign CAs without
        `takes_over`."""
        if self.foreign and not takes_over:
            paths = " ".join(str(self.path(name)) for name in self.foreign)
            raise Refused(
                "these certificates were issued by different CAs than the ones on this machine; use the "
                f"cluster's own directory or, if you mean to replace the CAs, first delete {paths}"
            )
        for name in self.changed:
            is_key = name in _CERTIFICATE_BY_KEY
            write_text(
                self.path(name), self._offered[name], 0o640 if is_key else 0o644, group if is_key else ""
            )

    def mismatches(self) -> list[str]:
        """Name the files that are left out because a service could not start with them."""
        return [
            *(
                f"{_CERTIFICATE_BY_KEY[key]} does not match the key {key}"
                for key in self._names_with(_Verdict.KEY_MISMATCH)
            ),
            *(
                f"{name} is damaged, or not signed by {_CA_BY_LIST[name]}"
                for name in self._names_with(_Verdict.DAMAGED)
            ),
        ]

    def is_old_copy(self, name: str) -> bool:
        """True if the installed revocation list is from the same CAs as the offered list, and has all the
        offered list's revocations."""
        ca_bundle = self._offered.get(_CA_BY_LIST[name], "")
        has_same_cas = self.installed[_CA_BY_LIST[name]] == ca_bundle
        return has_same_cas and not drops_revocations(ca_bundle, self._offered[name], self.installed[name])


def _matches_key(certificate: str, key: str) -> bool:
    try:
        public = load_pem_private_key(key.encode(), None).public_key()
        return x509.load_pem_x509_certificate(certificate.encode()).public_key() == public
    except ValueError, TypeError:
        return False


def _is_newer(installed: str, offered: str) -> bool:
    """True if the installed certificate is an extension of the offered one."""
    with suppress(ValueError):
        own, other = (x509.load_pem_x509_certificate(pem.encode()) for pem in (installed, offered))
        own_start = own.not_valid_before_utc.timestamp()
        starts_later = other.not_valid_before_utc.timestamp() <= own_start <= time.time()
        lasts_longer = own.not_valid_after_utc > other.not_valid_after_utc
        return own.public_key() == other.public_key() and starts_later and lasts_longer
    return False


def _unpack_archive(stream: IO[bytes]) -> dict[str, str]:
    """Return the expected files of an archive. Raises Refused."""
    try:
        # A `deliver` that logs in with the renewal's key sends something else, and never ends its input.
        header = stream.read(tarfile.BLOCKSIZE)
        tarfile.TarInfo.frombuf(header, "utf-8", "replace")
        content = header + stream.read(ARCHIVE_BYTES_MAX)
        if len(content) > ARCHIVE_BYTES_MAX:
            raise Refused(
                f"the archive is larger than {ARCHIVE_BYTES_MAX >> 20} MiB; remove unneeded files from its "
                "folder"
            )
        with tarfile.open(fileobj=io.BytesIO(content), mode="r:") as archive:
            members = {
                member.name.removeprefix("./"): member for member in archive if member.type == tarfile.REGTYPE
            }
    except tarfile.TarError:
        raise Refused("the input is no archive of certificates") from None
    return {
        name: decoded(Path(name), content[member.offset_data :][: member.size])
        for name, member in members.items()
        if name in NAMES
    }


def _revive_services() -> None:
    """Restart the services that have exited because of their configuration, such as expired certificates.
    systemd does not restart those. Running services notice new files by themselves."""
    systemd = Systemd()
    for unit in systemd.services("failed"):
        if systemd.show(unit, "ExecMainStatus") == _BAD_CONFIGURATION:
            systemd.control("restart", "--no-block", unit)


def main(tls: str, operator: str) -> int:
    """Install the archive on standard input. Returns 1 if any of it was refused."""
    os.umask(0o022)
    try:
        offered = {
            name: content
            for name, content in _unpack_archive(sys.stdin.buffer).items()
            if name not in _CERTIFICATE_BY_KEY
        }
        files = CertificateFiles(offered, Path(tls), Path(operator))
        files.install(group="")
        if tls == "/etc/raftd/tls":
            _revive_services()
    except (Refused, OSError) as error:
        print(error, file=sys.stderr)
        return 1
    refusals = [
        f"{files.path(name)} has revocations that are missing from the new list" for name in files.shrinking
    ]
    refusals += files.mismatches()
    for refusal in refusals:
        print(f"{refusal}; run clientctl deliver", file=sys.stderr)
    return 1 if refusals else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
