"""etcd's options, which raftd also accepts as flags, as `ETCD_…` variables and from etcd's YAML file.

Most options have the same name and meaning in raftd (`raftd.options`). The rest are listed here. An option
that has no effect in raftd is logged and ignored, unless ignoring it would change who may connect or which
cluster a member joins: then it is refused. The same applies to the variables that Bitnami's image adds. The
class `Foreign` explains each field.
"""

from typing import Final

from raftd.shared.settings.sources import Foreign

_OWN_TRANSPORT = "the transport has its own limits"
_OWN_LOGS = "the log goes to standard error"
_OWN_STORE = "the tables are flushed and compacted differently"
_ALWAYS = "it is always enabled"
_NO_V2 = "there is no v2 API"
_RUN_PROXYD = "use proxyd if you need a proxy"
_NO_TRACING = "tracing is not supported"
_CERTIFICATES = "raftd does not generate certificates automatically; create them with `clientctl certs`"
_NO_DISCOVERY = "list all members in --initial-cluster"
_NAMES_IN_CERTIFICATES = "the names in the certificates determine who may connect; remove this option"

_COMPARED = "the members are compared every --corrupt-check-time"

_LEASE_CHECKPOINTS: Final = (
    "experimental-enable-lease-checkpoint",
    "experimental-enable-lease-checkpoint-persist",
)
_TRUE: Final = "(true|t|1)"

_ONCE_EXPERIMENTAL: Final = {
    "bootstrap-defrag-threshold-megabytes": _OWN_STORE,
    "compaction-batch-limit": _OWN_STORE,
    "compaction-sleep-interval": _OWN_STORE,
    "compact-hash-check-time": _COMPARED,
    "distributed-tracing-address": _NO_TRACING,
    "distributed-tracing-instance-id": _NO_TRACING,
    "distributed-tracing-sampling-rate": _NO_TRACING,
    "distributed-tracing-service-name": _NO_TRACING,
    "enable-distributed-tracing": _NO_TRACING,
    "downgrade-check-time": "etcd cannot open raftd's data",
    "max-learners": "any number of learners may join",
    "memory-mlock": "memory is not locked",
    "snapshot-catchup-entries": "--snapshot-count sets how much of the log is retained",
    "wait-cluster-ready-timeout": "requests wait for a leader",
}
"""Options without effect that had the prefix `experimental-` up to etcd 3.5."""

_BITNAMI_WITHOUT_EFFECT: Final = (
    *("cluster-domain", "on-k8s", "preupgrade-start-delay", "extra-auth-flags"),
    *("snapshots-dir", "snapshot-history-limit", "init-snapshots-dir", "init-snapshot-filename"),
)
_BITNAMI_REFUSED: Final = {
    "start-from-snapshot": "set RAFTD_RESTORE to the path of the snapshot",
    "disaster-recovery": ("raftd does not restore a lost cluster automatically; see `clientctl backup`"),
}
_BITNAMI: Final = ("root-password", *_BITNAMI_WITHOUT_EFFECT, *_BITNAMI_REFUSED)

ETCD: Final = Foreign(
    prefix="ETCD",
    lacks=frozenset(
        {
            *("restore", "bump-revision", "mark-compacted", "verify-data", "rejoin-if-removed"),
            *("plaintext-networks", "root-password"),
        }
    ),
    waivers=("ALLOW_NONE_AUTHENTICATION", "ALLOW_NONE_AUTHENTICATION_FILE"),
    subcommands={"gateway": _RUN_PROXYD, "grpc-proxy": _RUN_PROXYD},
    renamed={
        "experimental-warning-apply-duration": "warning-apply-duration",
        "experimental-warning-unary-request-duration": "warning-unary-request-duration",
        "experimental-corrupt-check-time": "corrupt-check-time",
        "experimental-watch-progress-notify-interval": "watch-progress-notify-interval",
        "experimental-peer-skip-client-san-verification": "peer-skip-client-san-verification",
        "allowed-hostname": "client-cert-allowed-hostname",
        "peer-allowed-cn": "peer-cert-allowed-cn",
        "peer-allowed-hostname": "peer-cert-allowed-hostname",
        "experimental-initial-corrupt-check": "verify-data",
    },
    sections={"client-transport-security": "", "peer-transport-security": "peer-"},
    section_keys=frozenset({"cert-file", "key-file", "trusted-ca-file", "client-cert-auth"}),
    in_nanoseconds=frozenset(
        {
            *("corrupt-check-time", "watch-progress-notify-interval"),
            *("warning-apply-duration", "warning-unary-request-duration"),
        }
    ),
    restrictions=frozenset(
        {
            *("client-transport-security", "peer-transport-security"),
            *("trusted-ca-file", "client-cert-auth", "client-crl-file", "allowed-cn", "allowed-hostname"),
            *("peer-trusted-ca-file", "peer-crl-file", "peer-allowed-cn", "peer-allowed-hostname"),
            *("cipher-suites", "tls-min-version", "host-whitelist", "enable-grpc-gateway", "root-password"),
            *("peer-cert-allowed-cn", "peer-cert-allowed-hostname", "client-cert-allowed-hostname"),
        }
    ),
    misnomers={
        **dict.fromkeys(("ca-file", "client-ca-file", "client-trusted-ca-file"), "trusted-ca-file"),
        **dict.fromkeys(
            ("auth-enable", "auth-enabled", "enable-auth", "enable-authentication"), "root-password"
        ),
        "peer-ca-file": "peer-trusted-ca-file",
    },
    file_prefix="ETCD_CFG",
    beside_file=_BITNAMI,
    from_files=frozenset(
        {
            *_BITNAMI,
            *("name", "log-level", "listen-client-urls", "advertise-client-urls", "listen-peer-urls"),
            *("initial-advertise-peer-urls", "initial-cluster", "initial-cluster-state"),
            *("initial-cluster-token", "cert-file", "key-file", "trusted-ca-file", "client-cert-auth"),
            *("auto-tls", "peer-auto-tls"),
        }
    ),
    without_effect={
        **dict.fromkeys(_BITNAMI_WITHOUT_EFFECT, "it is only used by the scripts in Bitnami's image"),
        **_ONCE_EXPERIMENTAL,
        **{f"experimental-{name}": reason for name, reason in _ONCE_EXPERIMENTAL.items()},
        "experimental-compact-hash-check-enabled": _COMPARED,
        "experimental-stop-grpc-service-on-defrag": "a member keeps serving while it is being defragmented",
        "feature-gates": (
            "raftd does not have etcd's feature gates; --verify-data checks the data before serving"
        ),
        "wal-dir": "the log is stored in --data-dir",
        "unsafe-no-fsync": "every write is synced",
        "initial-election-tick-advance": _ALWAYS,
        "strict-reconfig-check": _ALWAYS,
        "pre-vote": _ALWAYS,
        "enable-v2": _NO_V2,
        "v2-deprecation": _NO_V2,
        "experimental-enable-v2v3": _NO_V2,
        "max-snapshots": _OWN_STORE,
        "max-wals": _OWN_STORE,
        "backend-batch-interval": _OWN_STORE,
        "backend-batch-limit": _OWN_STORE,
        "backend-bbolt-freelist-type": _OWN_STORE,
        "experimental-backend-bbolt-freelist-type": _OWN_STORE,
        "experimental-txn-mode-write-with-shared-buffer": _OWN_STORE,
        **dict.fromkeys(_LEASE_CHECKPOINTS, _ALWAYS),
        "grpc-keepalive-min-time": _OWN_TRANSPORT,
        "grpc-keepalive-interval": _OWN_TRANSPORT,
        "grpc-keepalive-timeout": _OWN_TRANSPORT,
        "raft-read-timeout": _OWN_TRANSPORT,
        "raft-write-timeout": _OWN_TRANSPORT,
        "socket-reuse-address": _OWN_TRANSPORT,
        "socket-reuse-port": _OWN_TRANSPORT,
        "socket-options": _OWN_TRANSPORT,
        "auto-tls": _CERTIFICATES,
        "peer-auto-tls": _CERTIFICATES,
        "client-cert-file": "the JSON gateway does not use a connection of its own",
        "client-key-file": "the JSON gateway does not use a connection of its own",
        "cors": "cross-origin requests are not supported",
        "bcrypt-cost": "it is always 10",
        "enable-pprof": "use python -m profiling.sampling attach PID",
        "metrics": "the same metrics are always served",
        "logger": _OWN_LOGS,
        "log-output": _OWN_LOGS,
        "log-outputs": _OWN_LOGS,
        "log-format": _OWN_LOGS,
        "log-package-levels": _OWN_LOGS,
        "enable-log-rotation": _OWN_LOGS,
        "log-rotation-config-json": _OWN_LOGS,
        "debug": "use --log-level debug",
        "discovery-fallback": _NO_DISCOVERY,
        "discovery-proxy": _NO_DISCOVERY,
        "discovery-srv-name": _NO_DISCOVERY,
        "discovery-dial-timeout": _NO_DISCOVERY,
        "discovery-request-timeout": _NO_DISCOVERY,
        "discovery-keepalive-time": _NO_DISCOVERY,
        "discovery-keepalive-timeout": _NO_DISCOVERY,
        "discovery-insecure-transport": _NO_DISCOVERY,
        "discovery-insecure-skip-tls-verify": _NO_DISCOVERY,
        "discovery-cert": _NO_DISCOVERY,
        "discovery-key": _NO_DISCOVERY,
        "discovery-cacert": _NO_DISCOVERY,
        "discovery-user": _NO_DISCOVERY,
        "discovery-password": _NO_DISCOVERY,
        "proxy-failure-wait": _RUN_PROXYD,
        "proxy-refresh-interval": _RUN_PROXYD,
        "proxy-dial-timeout": _RUN_PROXYD,
        "proxy-write-timeout": _RUN_PROXYD,
        "proxy-read-timeout": _RUN_PROXYD,
        "self-signed-cert-validity": _CERTIFICATES,
    },
    fulfilled={
        **dict.fromkeys(_LEASE_CHECKPOINTS, _TRUE),
        "feature-gates": rf"( *LeaseCheckpoint(Persist)? *= *{_TRUE} *(,|$))+",
    },
    refused={
        **_BITNAMI_REFUSED,
        "discovery": _NO_DISCOVERY,
        "discovery-srv": _NO_DISCOVERY,
        "discovery-token": _NO_DISCOVERY,
        "discovery-endpoints": _NO_DISCOVERY,
        "proxy": _RUN_PROXYD,
        "allowed-cn": _NAMES_IN_CERTIFICATES,
        "client-cert-allowed-hostname": _NAMES_IN_CERTIFICATES,
    },
)
