"""raftd's flags, named as in etcd. Each can also be set in the environment (`RAFTD_…`) or the TOML file."""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import ClassVar, Final, Self

from raftd.duties.retention import Retention, retention
from raftd.etcd_options import ETCD
from raftd.kv.auth.policy import PASSWORD_BYTES_MAX
from raftd.kv.auth.token_renewals import TOKEN_S
from raftd.kv.limits import ADMITTED, LIMITS, Limits
from raftd.options.guide import GUIDE
from raftd.serving.frontend.watch_options import notify_option
from raftd.serving.usage.options import audit_log_option, slow_request_option
from raftd.serving.usage.slow_log import APPLY_S
from raftd.shared.settings.configuration import (
    boolean,
    choice,
    client_url,
    integer,
    listing,
    member_urls,
    option,
    path,
    revision_bump,
    seconds_of,
    text,
)
from raftd.shared.settings.units import format_duration, parse_duration, parse_size
from raftd.shared.tls.options import (
    CertificateFiles,
    TlsConfiguration,
    certificate_files,
    client_port_files,
    file_option,
    is_secure,
)
from raftd.store.limits import KEPT_ENTRIES, MAP_SIZE_BYTES

PRIORITY_MAX: Final = 1_000

ANY_NUMBER: Final = 1 << 62
ELECTION_TIMEOUT_MAX_MS: Final = 50_000
PEER_TLS: Final = ("peer-cert-file", "peer-key-file", "peer-trusted-ca-file")
PEER_CLIENT_TLS: Final = ("peer-client-cert-file", "peer-client-key-file", "peer-trusted-ca-file")


def urls(value: str) -> tuple[str, ...]:
    """Parse comma-separated URLs. As in etcd, one that is repeated counts once."""
    return tuple(dict.fromkeys(listing(client_url)(value)))


def or_default(parse: Callable[[str], int], default: int) -> Callable[[str], int]:
    """Return a parser that treats 0 as the default, because that is what 0 means in generated configuration
    files."""
    return lambda value: parse(value) or default


def size(low: int, high: int) -> Callable[[str], int]:
    """Return a parser for sizes from `low` to `high` bytes."""

    def parse(value: str) -> int:
        if not low <= (size_bytes := parse_size(value)) <= high:
            raise ValueError(f"at least {low}" if size_bytes < low else f"at most {high >> 30}GiB")
        return size_bytes

    return parse


def quota(value: str) -> int:
    """Parse a size. As in etcd, a negative number means no quota."""
    return max(0, size(-ANY_NUMBER, ANY_NUMBER)(value))


def password(value: str) -> str:
    with suppress(UnicodeEncodeError):
        if 0 < len(value.encode()) <= PASSWORD_BYTES_MAX:
            return value
    raise ValueError(f"1 to {PASSWORD_BYTES_MAX} bytes of UTF-8")


def milliseconds(low: int, high: int) -> Callable[[str], int]:
    """Return a parser for durations from `low` to `high` ms. As in etcd, a bare number is milliseconds."""

    def parse(value: str) -> int:
        with suppress(ValueError):
            if low <= (duration_ms := parse_duration(value, "ms")) <= high:
                return round(duration_ms)
        raise ValueError(f"a duration from {low}ms to {format_duration(high / 1000)}")

    return parse


def _token_ttl(value: str) -> str:
    parse_duration(value or "0", "s")
    return value


def _token_kind(value: str) -> str:
    if value.partition(",")[0] not in ("", "simple", "jwt"):
        raise ValueError("simple or jwt, followed by their options")
    _token_ttl(_ttl_option(value))
    return value


def _ttl_option(kind: str) -> str:
    return kind.partition(",ttl=")[2].partition(",")[0]


@dataclass(frozen=True, kw_only=True)
class NodeOptions(TlsConfiguration):
    """The options of one node, and the values that follow from them. URLs are http://HOST:PORT."""

    foreign: ClassVar = ETCD
    guide: ClassVar = GUIDE

    corrections: Mapping[str, str] = field(default_factory=dict, compare=False)
    """The flags whose values `completed` has replaced, with the reasons."""
    config_file: Path | None = option(
        "config-file",
        path,
        "File to read options from: TOML, or etcd's YAML.",
        default=None,
        is_never_empty=True,
    )
    name: str = option(
        "name",
        text,
        "This member's name, as listed in --initial-cluster.",
        default="default",
        is_never_empty=True,
    )
    data_dir: Path | None = option(
        "data-dir",
        path,
        "Directory for the Raft log and the data. Default: NAME.raftd.",
        default=None,
        is_never_empty=True,
    )
    listen_client_urls: tuple[str, ...] = option(
        "listen-client-urls",
        urls,
        "Addresses to serve clients and proxies on; unix://PATH is a Unix socket.",
        default=("http://127.0.0.1:2379",),
        is_never_empty=True,
    )
    listen_client_http_urls: tuple[str, ...] = option(
        "listen-client-http-urls",
        urls,
        "Additional client addresses, which are not advertised. Every client address serves both gRPC and "
        "HTTP.",
        default=(),
    )
    advertise_client_urls: tuple[str, ...] = option(
        "advertise-client-urls",
        urls,
        "Addresses advertised to clients and proxies; by default the listen addresses.",
        default=(),
    )
    listen_peer_urls: tuple[str, ...] = option(
        "listen-peer-urls",
        urls,
        "Addresses to serve the other members on.",
        default=("http://127.0.0.1:2380",),
        is_never_empty=True,
    )
    initial_advertise_peer_urls: tuple[str, ...] = option(
        "initial-advertise-peer-urls",
        urls,
        "Address advertised to the other members; by default the listen address.",
        default=(),
    )
    initial_cluster: tuple[tuple[str, str], ...] = option(
        "initial-cluster",
        member_urls,
        "The name and peer address of every member, as comma-separated NAME=URL pairs. Default: only this "
        "member. Only used when the cluster is bootstrapped.",
        "NAME=URL,…",
        default=(),
        is_never_empty=True,
    )
    initial_cluster_token: str = option(
        "initial-cluster-token",
        text,
        "A name for the cluster. Nodes with different tokens reject each other. Only used when the cluster "
        "is bootstrapped.",
        default="raftd-cluster",
        is_never_empty=True,
    )
    initial_cluster_state: str = option(
        "initial-cluster-state",
        choice("new", "existing"),
        "With new, the node bootstraps a cluster or rejoins its own. With existing, a node with an empty "
        "data directory never bootstraps a cluster, unless the directory contains a file named NEW-CLUSTER, "
        "which the node then deletes.",
        default="new",
        is_never_empty=True,
    )
    auto_replace_after_s: float = option(
        "auto-replace-after",
        seconds_of,
        "Let a node with an empty data directory replace the member of the same name once that member has "
        "been unresponsive for this long. 0 disables automatic replacement.",
        "DURATION",
        default=30.0,
    )
    rejoin_if_removed: bool = option(
        "rejoin-if-removed",
        boolean,
        "If this member is removed from the cluster, delete its data and wait to be added again, instead of "
        "exiting with status 3.",
        default=False,
    )
    force_new_cluster: bool = option(
        "force-new-cluster",
        boolean,
        "Restart this member as a single-node cluster after the majority has been permanently lost. Writes "
        "that only the other members had are lost.",
        default=False,
    )
    restore: Path | None = option(
        "restore",
        path,
        "Bootstrap a new cluster from this raftd or etcd snapshot. Use the same file for every member. Only "
        "used at the first start. A member that already has other data refuses to start.",
        "FILE",
        default=None,
        is_never_empty=True,
    )
    bump_revision: int | None = option(
        "bump-revision",
        revision_bump,
        "With --restore or --force-new-cluster: move the revision forward, so that no revision is reused "
        "and all watchers reload. auto picks a safe amount. A number requires --mark-compacted, and must "
        "exceed the number of lost revisions. 0 keeps the revision and the history. Default: auto, or 0 for "
        "an etcd snapshot.",
        "REVISIONS",
        default=None,
    )
    mark_compacted: bool = option(
        "mark-compacted",
        boolean,
        "With --bump-revision NUMBER: mark all earlier revisions as compacted, so that watchers reload.",
        default=False,
    )
    snapshot_count: int = option(
        "snapshot-count",
        or_default(integer(0, ANY_NUMBER), KEPT_ENTRIES),
        "Number of log entries to retain after they have been flushed. A member that falls further behind "
        "is sent a snapshot.",
        default=KEPT_ENTRIES,
    )
    quota_backend_bytes: int = option(
        "quota-backend-bytes",
        quota,
        "The maximum size of this member's data. Above it, the cluster rejects new data. With 0 or less, "
        "the size is limited only by the disk.",
        "SIZE",
        default=0,
    )
    max_txn_operations: int = option(
        "max-txn-ops",
        or_default(integer(0, ANY_NUMBER), ADMITTED.max_txn_operations),
        f"The maximum number of operations in a transaction, up to {LIMITS.max_txn_operations}.",
        "NUMBER",
        default=ADMITTED.max_txn_operations,
    )
    max_request_bytes: int = option(
        "max-request-bytes",
        or_default(size(0, ANY_NUMBER), ADMITTED.max_request_bytes),
        f"The maximum size of a write request, up to {LIMITS.max_request_bytes}.",
        "SIZE",
        default=ADMITTED.max_request_bytes,
    )
    verify_data: bool = option(
        "verify-data",
        boolean,
        "Read and verify the whole data directory before serving, and exit with status 3 if it is damaged.",
        default=False,
    )
    heartbeat_interval_ms: int = option(
        "heartbeat-interval",
        milliseconds(1, 10_000),
        "Interval between the leader's heartbeats, which may double while the cluster is idle. A number "
        "without a unit is in milliseconds.",
        "DURATION",
        default=50,
    )
    election_timeout_ms: int = option(
        "election-timeout",
        milliseconds(1, ELECTION_TIMEOUT_MAX_MS),
        "How long a follower waits for a heartbeat before it starts an election. The actual wait is up to "
        "twice as long. A number without a unit is in milliseconds. If the heartbeat interval is above "
        "60ms, the default is ten heartbeat intervals.",
        "DURATION",
        default=300,
    )
    leader_priority: int = option(
        "leader-priority",
        integer(-PRIORITY_MAX, PRIORITY_MAX),
        "The leader transfers leadership to a healthy member that has a higher priority. Give an arbiter a "
        "negative priority.",
        "NUMBER",
        default=0,
    )
    auto_compaction_mode: str = option(
        "auto-compaction-mode",
        choice("periodic", "revision"),
        "Whether --auto-compaction-retention is measured in time or in revisions.",
        default="periodic",
    )
    auto_compaction_retention: str | None = option(
        "auto-compaction-retention",
        text,
        "How much history to keep: a number of hours or a duration such as 7d, or a number of revisions if "
        "the mode is revision. 0 keeps everything. Default: as much as the members have space for.",
        default=None,
    )
    auto_defrag_after_s: float = option(
        "auto-defrag-after",
        seconds_of,
        "Defragment this member once most of its database file has been unused for this long. 0 disables "
        "automatic defragmentation.",
        "DURATION",
        default=600.0,
    )
    corrupt_check_s: float = option(
        "corrupt-check-time",
        seconds_of,
        "How often the leader compares the members' data. 0 disables the check.",
        "DURATION",
        default=12 * 3600.0,
    )

    watch_progress_s: float = notify_option()
    slow_apply_s: float = option(
        "warning-apply-duration",
        seconds_of,
        "Log a warning when applying an entry or serving a read takes longer than this. 0 disables the "
        "warning.",
        "DURATION",
        default=APPLY_S,
    )
    slow_request_s: float = slow_request_option()
    audit_log: Path | None = audit_log_option()

    cert_file: Path | None = file_option(
        "cert-file", "This node's certificate for clients and proxies; enables TLS."
    )
    key_file: Path | None = file_option("key-file", "Private key for --cert-file.")
    trusted_ca_file: Path | None = file_option(
        "trusted-ca-file", "CA certificates for verifying clients and proxies."
    )
    client_cert_auth: bool = option(
        "client-cert-auth",
        boolean,
        "Use a client certificate's common name as the user name. "
        "--trusted-ca-file requires a certificate even without this flag.",
        default=False,
    )
    client_crl_file: Path | None = file_option(
        "client-crl-file", "Certificate revocation lists for clients and proxies."
    )
    peer_cert_file: Path | None = file_option(
        "peer-cert-file", "This node's certificate for connections to and from other members."
    )
    peer_key_file: Path | None = file_option("peer-key-file", "Private key for --peer-cert-file.")
    peer_client_cert_file: Path | None = file_option(
        "peer-client-cert-file", "A separate certificate for outgoing connections to other members."
    )
    peer_client_key_file: Path | None = file_option(
        "peer-client-key-file", "Private key for --peer-client-cert-file."
    )
    peer_trusted_ca_file: Path | None = file_option(
        "peer-trusted-ca-file", "CA certificates for verifying other members."
    )
    peer_client_cert_auth: bool = option(
        "peer-client-cert-auth",
        boolean,
        "Require certificates from members; implied by --peer-cert-file.",
        default=True,
    )
    peer_crl_file: Path | None = file_option("peer-crl-file", "Certificate revocation lists for members.")

    peer_allowed_names: tuple[str, ...] = option(
        "peer-cert-allowed-cn",
        listing(text),
        "With ordinary peer certificates: the common names that members may have. Default: any.",
        "NAME,…",
        default=(),
    )
    peer_allowed_hostnames: tuple[str, ...] = option(
        "peer-cert-allowed-hostname",
        listing(text),
        "With ordinary peer certificates: a member's certificate must be valid for one of these hosts.",
        "HOST,…",
        default=(),
    )
    peer_skips_address_check: bool = option(
        "peer-skip-client-san-verification",
        boolean,
        "With ordinary peer certificates: accept a member from an address not in its certificate.",
        default=False,
    )

    enable_grpc_gateway: bool = option(
        "enable-grpc-gateway", boolean, "Also serve the API as JSON, under /v3/.", default=True
    )
    root_password: str = option(
        "root-password",
        password,
        "If authentication is disabled, enable it with this password for root before serving any client. "
        "Flags are visible to other users of the machine, so it is safer to put the password in a file and "
        "set RAFTD_ROOT_PASSWORD_FILE to its path.",
        default="",
        is_secret=True,
    )
    auth_token_ttl: str = option(
        "auth-token-ttl",
        _token_ttl,
        "How long an unused token stays valid, up to one day. A number without a unit is in seconds.",
        "DURATION",
        default="",
    )
    auth_token: str = option(
        "auth-token",
        _token_kind,
        "etcd's token type. Only its ttl=DURATION option is used, and it takes the place of "
        "--auth-token-ttl.",
        "KIND,…",
        default="",
    )

    # Derived values.

    @property
    def token_ttl_s(self) -> int:
        """How long an unused token stays valid."""
        ttl_s = parse_duration(_ttl_option(self.auth_token) or self.auth_token_ttl or "0", "s")
        return min(math.ceil(ttl_s), TOKEN_S) if ttl_s > 0 else TOKEN_S

    def not_obeyed(self) -> dict[str, str]:
        reasons = super().not_obeyed() | dict(self.corrections)
        if self.auth_token.startswith("jwt"):
            reasons["auth-token"] = (
                "raftd uses its own tokens, whose lifetime is measured from their last use"
            )
        return reasons

    @property
    def directory(self) -> Path:
        return self.data_dir or Path(f"{self.name}.raftd")

    @property
    def quota_bytes(self) -> int:
        """The quota for the data; by default, the maximum size of the database."""
        return min(self.quota_backend_bytes or MAP_SIZE_BYTES, MAP_SIZE_BYTES)

    @property
    def limits(self) -> Limits:
        """The request limits, capped at the highest supported values."""
        return replace(
            ADMITTED,
            max_txn_operations=min(self.max_txn_operations, LIMITS.max_txn_operations),
            max_request_bytes=min(self.max_request_bytes, LIMITS.max_request_bytes),
        )

    def with_name(self, name: str) -> Self:
        """Return this configuration with the member renamed."""
        if name == self.name:
            return self
        members = tuple(
            (name if listed == self.name else listed, address) for listed, address in self.initial_cluster
        )
        return replace(self, name=name, initial_cluster=members)

    def unlisted(self, names: Iterable[str]) -> list[str]:
        """Return the members among `names` that this node would not contact before it bootstraps a cluster,
        because they are missing from --initial-cluster."""
        if self.initial_cluster_state == "existing":
            return []
        return sorted(name for name in names if name and name not in self.members)

    def lowered(self) -> Iterator[tuple[str, int, int]]:
        """Yield (flag, given value, effective value) for each option that had to be capped."""
        for flag, given, taken in (
            ("max-txn-ops", self.max_txn_operations, self.limits.max_txn_operations),
            ("max-request-bytes", self.max_request_bytes, self.limits.max_request_bytes),
            ("quota-backend-bytes", self.quota_backend_bytes, self.quota_bytes),
        ):
            if given > taken:
                yield flag, given, taken

    @property
    def served_client_urls(self) -> tuple[str, ...]:
        """All addresses to listen on for clients."""
        return tuple(dict.fromkeys((*self.listen_client_urls, *self.listen_client_http_urls)))

    @property
    def plaintext_client_urls(self) -> tuple[str, ...]:
        """The URLs in `served_client_urls` that do not use TLS."""
        return tuple(url for url in self.served_client_urls if not is_secure(url))

    @property
    def client_urls(self) -> tuple[str, ...]:
        """The URLs to advertise. If there are TLS URLs, plaintext ones are left out, since they serve only
        this machine."""
        given = self.advertise_client_urls or self.listen_client_urls
        return tuple(filter(is_secure, given)) or given

    @property
    def own_urls(self) -> tuple[str, ...]:
        return (*self.advertise_client_urls, *self.served_client_urls, *self.peer_urls)

    @property
    def peer_urls(self) -> tuple[str, ...]:
        return self.overriding_peer_urls or self.initial_advertise_peer_urls or self.listen_peer_urls

    @property
    def overriding_peer_urls(self) -> tuple[str, ...]:
        """This member's URLs in --initial-cluster, if the member is joining an existing cluster and its other
        flags name none of these URLs. As in etcd, the address that `member add` has registered takes
        precedence."""
        listed = tuple(address for name, address in self.initial_cluster if name == self.name)
        is_named = not set(listed).isdisjoint(self.initial_advertise_peer_urls or self.listen_peer_urls)
        return listed if self.initial_cluster_state == "existing" and not is_named else ()

    @property
    def members(self) -> Mapping[str, str]:
        """The name and peer URL of each initial member."""
        return dict(self.initial_cluster) if self.initial_cluster else {self.name: self.peer_urls[0]}

    @property
    def retention(self) -> Retention | None:
        return retention(self.auto_compaction_mode, self.auto_compaction_retention or "0")

    @property
    def client_certificates(self) -> CertificateFiles | None:
        """The client port's certificates; None for plaintext."""
        files = client_port_files(
            self.cert_file,
            self.key_file,
            self.trusted_ca_file,
            self.client_crl_file,
            client_cert_auth=self.client_cert_auth,
        )
        return self.restricted(files)

    @property
    def has_secure_peers(self) -> bool:
        """True if any peer URL uses TLS. Otherwise the peer certificates are not used, as in etcd."""
        return any(map(is_secure, (*self.listen_peer_urls, *self.peer_urls, *self.members.values())))

    @property
    def peer_certificates(self) -> CertificateFiles | None:
        """The peer port's certificates; None for plaintext."""
        files = certificate_files(
            PEER_TLS,
            self.peer_cert_file,
            self.peer_key_file,
            self.peer_trusted_ca_file,
            self.peer_crl_file,
            revoked_flag="peer-crl-file",
        )
        return self.restricted(files) if self.has_secure_peers else None

    @property
    def peer_client_certificates(self) -> CertificateFiles | None:
        """The certificates for calling members; None if those of the peer port are used."""
        certificate, key = self.peer_client_cert_file, self.peer_client_key_file
        if certificate is None and key is None:
            return None
        files = certificate_files(PEER_CLIENT_TLS, certificate, key, self.peer_trusted_ca_file)
        return self.restricted(files) if self.has_secure_peers else None

    def corrected(self, flag: str, reason: str) -> Self:
        """Return this configuration with a note that a flag does not take effect as given."""
        return replace(self, corrections={**self.corrections, flag: reason})
