"""Issues, renews and revokes the certificates of one cluster, in a directory.

There are three certificate authorities, one per purpose: serving clients (`server`), calling servers
(`client`), and being a member (`peer`). Each machine or person gets a folder with just the files it needs:

    authorities/{server,client,peer}-ca.{crt,key}   the keys stay here
    n1/      server.crt .key   peer.crt .key     client-ca.crt client.crl   peer-ca.crt peer.crl
    p1/      server.crt .key   client.crt .key   client-ca.crt client.crl   server-ca.crt
    alice/   client.crt .key                                                server-ca.crt

Each such machine or person is a *holder*. The *register*, `register.json`, records the holders, the serial
numbers issued to them, and the revoked ones. In the code, "list" means a
certificate revocation list (CRL).

Used by `clientctl setup`, `clientctl certs` and `bench cluster --tls`.
"""

import fcntl
import json
import math
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import pkcs12
from cryptography.x509.oid import ExtendedKeyUsageOID

from clientctl.files.output_file import write_output
from clientctl.tools.certificates.ca import CertificateAuthority, CertificatesRefused, Period, general_name
from clientctl.tools.certificates.revocation_lists import lists_by, revoked_by
from raftd.shared.existence import file_exists
from raftd.shared.tls.identity import Identity, Role
from raftd.shared.tls.limits import RENEWAL_DUE
from raftd.shared.tls.loader import ListVersion, identity_of, version_of
from raftd.shared.tls.pem import REVOCATION_LIST, pem_blocks, plain_pem

CERTIFICATE_DAYS: Final = 30
RENEWED_DAYS_MIN: Final = 7
"""The minimum lifetime after a renewal, so that the cluster survives several failed daily renewals."""
CA_DAYS: Final = 5 * 365

DESCRIPTION_FILE: Final = "cluster.toml"
REGISTER_FILE: Final = "register.json"
MANIFEST_FILE: Final = "edition.json"
OPERATOR: Final = "root"
"""The user name in operators' certificates. This user exists, with all permissions, whenever authentication
is enabled. It is also the name of the holder whose key stays on the machine that has the CA keys."""
OPERATOR_FOLDER: Final = "operator"
"""Within a server's folder: the certificate for `clientctl` on that machine."""

SHARED_NAME: Final = "raftd.internal"
"""In the certificate of every node and proxy, for clients that verify one name for all their endpoints."""

SERVER, CLIENT, PEER = "server", "client", "peer"
CA_KINDS: Final = (SERVER, CLIENT, PEER)
REVOCABLE: Final = (CLIENT, PEER)
"""The CAs that have revocation lists. Servers check these lists on every call."""

_PURPOSES: Final[Mapping[str, Sequence[x509.ObjectIdentifier]]] = {
    SERVER: (ExtendedKeyUsageOID.SERVER_AUTH,),
    CLIENT: (ExtendedKeyUsageOID.CLIENT_AUTH,),
    PEER: (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH),
}

HOLDINGS: Final[Mapping[Role, Sequence[str]]] = {
    Role.NODE: (SERVER, PEER),
    Role.PROXY: (SERVER, CLIENT),
    Role.CLIENT: (CLIENT,),
    Role.ADMIN: (CLIENT,),
}
"""The CAs that issue certificates to each role."""

_TRUSTS: Final[Mapping[Role, Sequence[str]]] = {
    Role.NODE: (CLIENT, PEER),
    Role.PROXY: (CLIENT, SERVER),
    Role.CLIENT: (SERVER,),
    Role.ADMIN: (SERVER,),
}


@dataclass(frozen=True, slots=True)
class Holder:
    """A machine or person that holds certificates. `hosts` are the names and addresses that clients dial."""

    name: str
    role: Role
    hosts: tuple[str, ...] = ()


class CertificateDirectory:
    """The directory with all certificates of a cluster.

    Every method may raise CertificatesRefused, or OSError for disk errors.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._register_path = directory / REGISTER_FILE

    @property
    def exists(self) -> bool:
        """True once the CAs have been created."""
        return file_exists(self._register_path)

    @property
    def cluster(self) -> str:
        return str(self._load_register()["cluster"])

    def holders(self, *, revoked: bool = False) -> list[Holder]:
        """Return the valid holders, or the revoked ones."""
        return [
            Holder(name, Role(record["role"]), tuple(record["hosts"]))
            for name, record in self._load_register()["holders"].items()
            if record["revoked"] == revoked
        ]

    def serials(self) -> dict[str, list[int]]:
        """Return the serial numbers that each valid holder was issued."""
        return {
            name: sorted(serial for serials in record["serials"].values() for serial in serials)
            for name, record in self._load_register()["holders"].items()
            if not record["revoked"]
        }

    def revoked_serials(self) -> list[int]:
        return sorted(serial for serials in self._load_register()["revoked"].values() for serial in serials)

    def fingerprint(self) -> str:
        """Return an identifier that is unique to this directory's CAs."""
        certificate = _read_certificate(self._ca_path(CLIENT, "crt"), "restore it from a backup")
        return x509.SubjectKeyIdentifier.from_public_key(certificate.public_key()).digest.hex()

    def ca_bundle(self) -> str:
        return "".join(_read_pem(self._ca_path(kind, "crt")).decode() for kind in CA_KINDS)

    def init(self, cluster: str, holders: Sequence[Holder], days: float, ca_days: float = CA_DAYS) -> None:
        """Create the CAs, and issue certificates to each holder."""
        if file_exists(self._register_path):
            raise CertificatesRefused(
                f"{self.directory} already contains CAs; use certs issue or certs renew"
            )
        check_holders(holders)
        if not cluster:
            raise CertificatesRefused("the cluster needs a name; give the nodes' --initial-cluster-token")
        period = Period.from_now(ca_days)
        Period.from_now(days)  # validates `days` before any file is created
        _make_private_directory(self.directory)
        self._update_gitignore(())
        _make_private_directory(self.directory / "authorities")
        for kind in CA_KINDS:
            # The kind comes first, because a long common name is truncated.
            ca = CertificateAuthority.make(f"{kind} authority of {cluster}", period)
            write_output(self._ca_path(kind, "crt"), _certificate_pem(ca.certificate), 0o644)
            write_output(self._ca_path(kind, "key"), _key_pem(ca.key), 0o600)
            if kind in REVOCABLE:
                self._write_crl(kind, ca, ())
        self._save_register({"cluster": cluster, "holders": {}, "revoked": {kind: [] for kind in REVOCABLE}})
        for holder in holders:
            self.issue(holder, days)

    def hide_from_git(self) -> None:
        """Keep the keys out of any repository, unless the operator has emptied the directory's .gitignore."""
        self._update_gitignore(self._load_register()["holders"])

    def _update_gitignore(self, holders: Iterable[str]) -> None:
        path = self.directory / ".gitignore"
        generated_names = ["authorities", REGISTER_FILE, MANIFEST_FILE, *holders]
        if not file_exists(path) and set(os.listdir(self.directory)) <= {DESCRIPTION_FILE, *generated_names}:
            write_output(path, b"# This directory has private keys.\n*\n", 0o644)
        text = (
            path.read_bytes() if file_exists(path) else b"# These have private keys, or belong with them.\n"
        )
        lines = set(text.decode(errors="replace").splitlines())
        # If the directory also contains the operator's own files, ignore only ours.
        missing = "".join(f"/{name}\n" for name in generated_names if f"/{name}" not in lines)
        if missing and text.strip() and "*" not in lines:
            write_output(path, text.removesuffix(b"\n") + b"\n" + missing.encode(), 0o644)

    def issue(self, holder: Holder, days: float) -> None:
        """Write all files that `holder` needs to its folder, replacing any existing ones."""
        check_holders([holder])
        register = self._load_register()
        record = register["holders"].get(holder.name)
        if record is not None and record["role"] != holder.role:
            raise CertificatesRefused(f"{holder.name} is a {record['role']}; choose another name")
        identity = Identity(register["cluster"], holder.role, holder.name)
        serials: dict[str, list[int]] = record["serials"] if record else {}
        period = Period.from_now(days)
        issued = {}
        for kind in HOLDINGS[holder.role]:
            hosts = {SERVER: (*holder.hosts, SHARED_NAME), PEER: holder.hosts}.get(kind, ())
            certificate, key = self.ca(kind).issue(identity, hosts, _PURPOSES[kind], period)
            issued[kind] = certificate, key
            serials.setdefault(kind, []).append(certificate.serial_number)
        register["holders"][holder.name] = {
            "role": str(holder.role),
            "hosts": list(holder.hosts),
            "serials": serials,
            "revoked": False,
        }
        # Save the register first: only certificates that are recorded in it can be revoked.
        self._save_register(register)
        folder = self.directory / holder.name
        for kind, (certificate, key) in issued.items():
            _write_pair(folder, kind, certificate, key)
        self._copy_trust_files(holder.name, holder.role)
        if _has_own_operator(folder):
            self.issue_operator(holder.name, days)

    def issue_operator(self, name: str, days: float) -> None:
        """Give a server an administrator's certificate for the user root. It is renewed and revoked with the
        server's other certificates."""
        register = self._load_register()
        identity = Identity(register["cluster"], Role.ADMIN, name, user=OPERATOR)
        certificate, key = self.ca(CLIENT).issue(identity, (), _PURPOSES[CLIENT], Period.from_now(days))
        self._holder_record(register, name)["serials"].setdefault(CLIENT, []).append(
            certificate.serial_number
        )
        self._save_register(register)
        _write_pair(self.directory / name / OPERATOR_FOLDER, CLIENT, certificate, key)
        self._copy_trust_files(f"{name}/{OPERATOR_FOLDER}", Role.ADMIN)

    def shared_operator_folders(self) -> list[Path]:
        """Return the servers' operator folders that hold a copy of `OPERATOR`'s certificate instead of their
        own. The oldest layout of the directory has such copies."""
        copies = sorted(self.directory.glob(f"*/{OPERATOR_FOLDER}/{CLIENT}.crt"))
        return [copy.parent for copy in copies if not _has_own_operator(copy.parent.parent)]

    def refresh_shared_operator(self) -> None:
        """Copy the current certificate of `OPERATOR` into `shared_operator_folders`."""
        for folder in self.shared_operator_folders():
            for file in (self.directory / OPERATOR / f"{CLIENT}.{ending}" for ending in ("key", "crt")):
                write_output(folder / file.name, file.read_bytes(), file.stat().st_mode & 0o777)

    def renew(self, names: Sequence[str], days: float, *, all_of_them: bool = False) -> list[str]:
        """Renew the certificates of `names`, or of all holders that are due. Returns the renewed holders'
        names."""
        register = self._load_register()
        for name in names:
            if self._holder_record(register, name)["revoked"]:
                raise CertificatesRefused(f"{name} is revoked; use certs issue to give it new certificates")
        self.backdate_cas()
        renewed = []
        for name, record in register["holders"].items():
            if record["revoked"] or (names and name not in names):
                continue
            if names or all_of_them or self.is_due(name, Role(record["role"])):
                self.issue(Holder(name, Role(record["role"]), tuple(record["hosts"])), days)
                renewed.append(name)
        return renewed

    def extend(self, folder: Path, days: float | None) -> bool:
        """Give the certificates in a holder's folder a new lifetime, keeping their keys. Returns False, and
        changes nothing, if any of them is revoked. Needs only `authorities/`.

        If `days` is None, the lifetime is `default_days` or `RENEWED_DAYS_MIN`, whichever is longer, and a
        valid certificate is never shortened.

        A revocable certificate also keeps its serial number. Revoking it then revokes its extended versions
        too, although the register does not record them.
        """
        paths = {kind: path for kind in CA_KINDS if file_exists(path := folder / f"{kind}.crt")}
        if not paths:
            raise CertificatesRefused(f"{folder} has no certificates; name a holder's folder")
        period = Period.from_now(days or max(self.default_days, RENEWED_DAYS_MIN))
        new_certificates = {}
        for kind, path in paths.items():
            old = _read_certificate(path, "certs renew recreates it")
            list_paths = (self._ca_path(kind, "crl"), folder / f"{kind}.crl")
            if any(_is_listed(old, list_path) for list_path in list_paths if file_exists(list_path)):
                return False
            serial = old.serial_number if kind in REVOCABLE else x509.random_serial_number()
            ca = self.ca(kind)
            # A certificate that is not valid yet was issued while a clock was wrong, so ignore its expiry.
            keeps_expiry = days is None and old.not_valid_before_utc <= datetime.now(UTC)
            end = max(period.end, old.not_valid_after_utc) if keeps_expiry else period.end
            try:
                added_name = SHARED_NAME if kind == SERVER else ""  # old certificates lack this name
                new_certificates[path] = ca.extend(old, Period(period.start, end), serial, added_name)
            except CertificatesRefused as refused:
                raise CertificatesRefused(f"{path}: {refused}") from None
        for path, certificate in new_certificates.items():
            write_output(path, _certificate_pem(certificate), 0o644)
        if _has_own_operator(folder):
            self.extend(folder / OPERATOR_FOLDER, days)
        return True

    @property
    def default_days(self) -> float:
        """The certificate lifetime that `setup` has recorded. It is kept in the register, because the machine
        that renews certificates has no `cluster.toml`."""
        is_recorded = file_exists(self._register_path)
        return float(self._load_register().get("days", CERTIFICATE_DAYS)) if is_recorded else CERTIFICATE_DAYS

    def record_default_days(self, days: float) -> None:
        self._save_register(self._load_register() | {"days": days})

    def folders(self) -> list[Path]:
        """Return the folders of all holders, except those that were revoked and then deleted."""
        return [
            self.directory / name
            for name, record in self._load_register()["holders"].items()
            if not record["revoked"] or (self.directory / name).is_dir()
        ]

    def revoke(self, name: str) -> list[Path]:
        """Revoke all certificates that `name` ever had. Returns the paths of the new revocation lists."""
        register = self._load_register()
        record = self._holder_record(register, name)
        revoked = register["revoked"]
        kinds = [kind for kind in CA_KINDS if kind in (*HOLDINGS[Role(record["role"])], *record["serials"])]
        for kind in kinds:
            # Move the serials to the revoked list, so that they stay revoked if the holder gets new
            # certificates.
            serials = record["serials"].pop(kind, [])
            if kind in REVOCABLE:
                revoked[kind] += serials
        record["revoked"] = True
        # Save the register before the lists. Otherwise, after a crash in between, the next revocation would
        # write lists that omit this one.
        self._save_register(register)
        list_paths = [
            self._write_crl(kind, self.ca(kind), revoked[kind]) for kind in kinds if kind in REVOCABLE
        ]
        self._copy_trust_files_to_all()
        return list_paths

    def has_incomplete_lists(self) -> bool:
        """True if a revocation is missing from a CA's list or from a server's copy of it. That happens if
        `revoke` is interrupted."""
        revoked = self._load_register()["revoked"]
        lists = [(kind, self._ca_path(kind, "crl")) for kind in REVOCABLE]
        for holder in self.holders():
            if (folder := self.directory / holder.name).is_dir():
                lists += [
                    (kind, folder / f"{kind}.crl") for kind in _TRUSTS[holder.role] if kind in REVOCABLE
                ]
        return not all(_revokes_all(path, revoked[kind]) for kind, path in lists)

    def complete_lists(self) -> None:
        """Bring all revocation lists up to date with the register."""
        for kind, serials in self._load_register()["revoked"].items():
            if not _revokes_all(self._ca_path(kind, "crl"), serials):
                self._write_crl(kind, self.ca(kind), serials)
        self._copy_trust_files_to_all()

    def premature_cas(self) -> list[str]:
        """Return the CAs that are not valid yet, because a clock was ahead when they were made."""
        now = datetime.now(UTC)
        paths = {kind: self._ca_path(kind, "crt") for kind in CA_KINDS}
        return [
            kind
            for kind, path in paths.items()
            if _read_certificate(path, "restore it from a backup").not_valid_before_utc > now
        ]

    def backdate_cas(self) -> None:
        """Make `premature_cas` and their revocation lists valid from now on, with the same keys."""
        for kind in self.premature_cas():
            ca = self.ca(kind)
            path = self._ca_path(kind, "crt")
            old = ca.certificate
            period = Period(Period.from_now(1).start, old.not_valid_after_utc)
            if kind in REVOCABLE:
                self._write_crl(kind, ca, self._load_register()["revoked"][kind])
            new = _certificate_pem(ca.extend(old, period, old.serial_number))
            write_output(path, _read_pem(path).replace(_certificate_pem(old), new), 0o644)
            self._copy_trust_files_to_all()
            for folder in self.directory.glob(f"*/{OPERATOR_FOLDER}/"):
                self._copy_trust_files(f"{folder.parent.name}/{OPERATOR_FOLDER}", Role.ADMIN)

    def recover_revocations(self, lists: str) -> bool:
        """Add the revocations in these PEM lists to the register and to our own lists. This brings an older
        copy of the directory up to date. Lists that our CAs have not signed are ignored. Returns False if
        nothing was missing."""
        register = self._load_register()
        count_before = sum(map(len, register["revoked"].values()))
        for kind, serials in register["revoked"].items():
            serials += sorted(
                revoked_by(_read_pem(self._ca_path(kind, "crt")).decode(), lists) - set(serials)
            )
        if sum(map(len, register["revoked"].values())) == count_before:
            return False
        self._save_register(register)
        self.complete_lists()
        return True

    def revoked_elsewhere(self) -> list[str]:
        """Return the valid holders whose certificates are among the recovered revocations."""
        register = self._load_register()
        return [
            name
            for name, record in register["holders"].items()
            if any(
                set(serials) <= set(register["revoked"].get(kind, ()))
                for kind, serials in record["serials"].items()
            )
        ]

    def list_versions(self) -> list[ListVersion]:
        """Return the versions of the CAs' revocation lists, as servers report them."""
        versions = []
        for kind in REVOCABLE:
            ca_path, list_path = (self._ca_path(kind, suffix) for suffix in ("crt", "crl"))
            certificate = _read_certificate(ca_path, "restore it from a backup")
            versions += [
                version_of(part, certificate)
                for part in lists_by(_read_pem(ca_path).decode(), _read_pem(list_path).decode())
            ]
        return versions

    def show(self) -> list[tuple[str, str, Identity, datetime, str]]:
        """Return the folder, kind, identity, expiry and state of every certificate."""
        register = self._load_register()
        rows = []
        for name in (folder.name for folder in self.folders()):
            record = register["holders"][name]
            role = Role(record["role"])
            for kind in HOLDINGS[role]:
                certificate = self._certificate(name, kind)
                state = "revoked" if record["revoked"] else _certificate_state(certificate)
                identity = Identity(register["cluster"], role, name)
                rows.append((name, kind, identity, certificate.not_valid_after_utc, state))
        return rows

    def ca(self, kind: str) -> CertificateAuthority:
        """Read one of `CA_KINDS`, with its key."""
        key_path = self._ca_path(kind, "key")
        try:
            key = serialization.load_pem_private_key(_read_pem(key_path), None)
            certificate = x509.load_pem_x509_certificate(_read_pem(self._ca_path(kind, "crt")))
        except FileNotFoundError:
            raise CertificatesRefused(
                f"{key_path} is missing; run this on the machine that holds the CA keys"
            ) from None
        except ValueError, TypeError:
            raise CertificatesRefused(f"{key_path} or its certificate cannot be read") from None
        if not isinstance(key, ec.EllipticCurvePrivateKey):
            raise CertificatesRefused(f"{key_path} was not created by this program")
        return CertificateAuthority(certificate, key)

    def ca_states(self) -> list[tuple[str, datetime, str]]:
        """Return the kind, expiry and state of each CA. The state is never "due": CAs are not
        renewed."""
        self._load_register()  # raises if the directory has no CAs
        rows = []
        for kind in CA_KINDS:
            end = _read_certificate(
                self._ca_path(kind, "crt"), "restore it from a backup"
            ).not_valid_after_utc
            rows.append((kind, end, "valid" if datetime.now(UTC) <= end else "expired"))
        return rows

    @contextmanager
    def alone(self) -> Iterator[None]:
        """Lock the directory while the block runs. Raises CertificatesRefused if another process holds the
        lock.

        Without it, concurrent updates of the register would lose each other's serials.
        """
        try:
            descriptor = os.open(self.directory, os.O_RDONLY | os.O_DIRECTORY)
        except FileNotFoundError:
            # Only `init` creates the directory. Until then, other commands have nothing to change.
            yield
            return
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(descriptor)
            raise CertificatesRefused(
                f"another certs command is running in {self.directory}; try again"
            ) from None
        try:
            yield
        finally:
            os.close(descriptor)

    def is_due(self, name: str, role: Role) -> bool:
        """True if one of the holder's certificates has less than a third of its lifetime left, or is not
        valid yet."""
        return any(_certificate_state(self._certificate(name, kind)) != "valid" for kind in HOLDINGS[role])

    def lifetime_days(self, name: str, role: Role) -> float:
        """Return the shortest lifetime of the holder's certificates. One that lasts as long as its CA
        counts as infinite, since it cannot be extended."""
        lifetimes = [math.inf]
        for kind in HOLDINGS[role]:
            certificate = self._certificate(name, kind)
            ca = _read_certificate(self._ca_path(kind, "crt"), "restore it from a backup")
            if certificate.not_valid_after_utc < ca.not_valid_after_utc:
                lifetimes.append(
                    (certificate.not_valid_after_utc - certificate.not_valid_before_utc) / timedelta(days=1)
                )
        return min(lifetimes)

    def export(self, name: str, password: str) -> bytes:
        """Return a person's certificate and key as an encrypted PKCS #12 file, which browsers import."""
        record = self._holder_record(self._load_register(), name)
        if record["revoked"] or record["role"] not in (Role.ADMIN, Role.CLIENT):
            state = "revoked" if record["revoked"] else f"a {record['role']}"
            raise CertificatesRefused(f"{name} is {state}; add a person with clientctl setup --admin NAME")
        certificate = self._certificate(name, CLIENT)
        path = self.directory / name / f"{CLIENT}.key"
        if _certificate_state(certificate) == "expired":
            raise CertificatesRefused(f"the certificate of {name} has expired; run clientctl setup first")
        # macOS and older Windows read no stronger cipher in this format.
        encryption = (
            serialization.PrivateFormat.PKCS12.encryption_builder()
            .key_cert_algorithm(pkcs12.PBES.PBESv1SHA1And3KeyTripleDESCBC)
            .hmac_hash(hashes.SHA1())
            .build(password.encode())
        )
        with suppress(ValueError, TypeError):
            key = serialization.load_pem_private_key(_read_pem(path), None)
            if isinstance(key, ec.EllipticCurvePrivateKey):
                return pkcs12.serialize_key_and_certificates(
                    name.encode(), key, certificate, None, encryption
                )
        raise CertificatesRefused(f"{path} is damaged; certs renew {name} recreates it")

    # Files and register

    def _certificate(self, name: str, kind: str) -> x509.Certificate:
        return _read_certificate(self.directory / name / f"{kind}.crt", f"certs renew {name} recreates it")

    @staticmethod
    def _holder_record(register: dict[str, Any], name: str) -> dict[str, Any]:
        if name not in register["holders"]:
            raise CertificatesRefused(f"there is no holder {name}; certs show lists all of them")
        holder: dict[str, Any] = register["holders"][name]
        return holder

    def _copy_trust_files(self, name: str, role: Role) -> None:
        """Copy the CA certificates and revocation lists that a holder needs to verify others into its
        folder."""
        for kind in _TRUSTS[role]:
            pem = self._ca_path(kind, "crt").read_bytes()
            write_output(self.directory / name / f"{kind}-ca.crt", pem, 0o644)
            # Only servers verify callers, so only they need the lists.
            if kind in REVOCABLE and role in (Role.NODE, Role.PROXY):
                list_pem = self._ca_path(kind, "crl").read_bytes()
                write_output(self.directory / name / f"{kind}.crl", list_pem, 0o644)

    def _copy_trust_files_to_all(self) -> None:
        for name, holder in self._load_register()["holders"].items():
            if (self.directory / name).is_dir():  # skip a deleted folder, and still update the others
                self._copy_trust_files(name, Role(holder["role"]))

    def _write_crl(self, kind: str, ca: CertificateAuthority, serials: Iterable[int]) -> Path:
        path = self._ca_path(kind, "crl")
        revocation_list = ca.revoke(serials, datetime.now(UTC).replace(microsecond=0))
        write_output(path, revocation_list.public_bytes(serialization.Encoding.PEM), 0o644)
        return path

    def _ca_path(self, kind: str, extension: str) -> Path:
        file = f"{kind}.crl" if extension == "crl" else f"{kind}-ca.{extension}"
        return self.directory / "authorities" / file

    def _load_register(self) -> dict[str, Any]:
        try:
            register = json.loads(self._register_path.read_text())
        except FileNotFoundError:
            raise CertificatesRefused(
                f"{self.directory} contains no CAs; give --dir, or create them with clientctl setup"
            ) from None
        except ValueError:
            register = None
        if not isinstance(register, dict) or not {"cluster", "holders", "revoked"} <= register.keys():
            raise CertificatesRefused(f"{self._register_path} is damaged; restore it from a backup")
        return register

    def _save_register(self, register: dict[str, Any]) -> None:
        self._update_gitignore(register["holders"])
        write_output(self._register_path, (json.dumps(register, indent=2) + "\n").encode(), 0o600)


# Building and writing


def check_holders(holders: Sequence[Holder]) -> None:
    """Raise CertificatesRefused unless certificates can be issued to all of the holders."""
    names = [holder.name for holder in holders]
    for holder in holders:
        if names.count(holder.name) > 1:
            raise CertificatesRefused(f"{holder.name} is named twice; every holder needs a unique name")
        if (
            not holder.name.isprintable()
            or holder.name in ("", "authorities", REGISTER_FILE, DESCRIPTION_FILE, MANIFEST_FILE)
            or holder.name.startswith(".")
            or "/" in holder.name
        ):
            raise CertificatesRefused(f"{holder.name!r} cannot be used as a folder name; choose another one")
        if holder.role in (Role.NODE, Role.PROXY) and not holder.hosts:
            raise CertificatesRefused(
                f"{holder.role} {holder.name} needs its host names; give NAME=HOST[,HOST]"
            )
        for host in holder.hosts:
            general_name(host)  # raises for an invalid host


def _certificate_state(certificate: x509.Certificate) -> str:
    now = datetime.now(UTC)
    end = certificate.not_valid_after_utc
    if now > end:
        return "expired"
    if now < certificate.not_valid_before_utc:
        return "due"
    return "due" if end - now < RENEWAL_DUE * (end - certificate.not_valid_before_utc) else "valid"


def _read_pem(path: Path) -> bytes:
    """Return a file's PEM blocks. If it is truncated, return none, so that the caller reports damage."""
    with suppress(ValueError):
        return plain_pem(path.read_bytes())
    return b""


def _read_certificate(path: Path, remedy: str) -> x509.Certificate:
    """Read a certificate. If it is missing or damaged, raise CertificatesRefused and suggest `remedy`."""
    try:
        return x509.load_pem_x509_certificate(_read_pem(path))
    except FileNotFoundError:
        raise CertificatesRefused(f"{path} is missing; {remedy}") from None
    except ValueError:
        raise CertificatesRefused(f"{path} is damaged; {remedy}") from None


def _is_listed(certificate: x509.Certificate, path: Path) -> bool:
    try:
        revocation_list = x509.load_pem_x509_crl(_read_pem(path))
    except ValueError:
        raise CertificatesRefused(f"{path} is damaged; restore it from a backup") from None
    return revocation_list.get_revoked_certificate_by_serial_number(certificate.serial_number) is not None


def _revokes_all(path: Path, serials: Iterable[int]) -> bool:
    """True if a file revokes all of `serials`. While CAs are being replaced, it has several lists."""
    try:
        parts = pem_blocks(path.read_bytes(), REVOCATION_LIST)
        listed_serials = {entry.serial_number for part in parts for entry in x509.load_pem_x509_crl(part)}
    except FileNotFoundError, ValueError:
        return False
    return bool(parts) and listed_serials.issuperset(serials)


def _has_own_operator(folder: Path) -> bool:
    """True if a holder's folder has an operator's certificate that no other machine has."""
    if not file_exists(path := folder / OPERATOR_FOLDER / f"{CLIENT}.crt"):
        return False
    certificate = _read_certificate(path, "delete it, and run clientctl setup")
    return identity_of(certificate).name != OPERATOR


def _write_pair(
    folder: Path, kind: str, certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey
) -> None:
    _make_private_directory(folder)
    # Write the key first. A program that reads between the two writes sees that the key does not match the
    # old certificate, and retries.
    write_output(folder / f"{kind}.key", _key_pem(key), 0o600)
    write_output(folder / f"{kind}.crt", _certificate_pem(certificate), 0o644)


def _certificate_pem(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.PEM)


def _key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def _make_private_directory(path: Path) -> None:
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
