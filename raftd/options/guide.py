"""The examples and headings of `raftd --help`."""

from typing import Final

from raftd.shared.settings.configuration import Guide

_EXAMPLES: Final = (
    "\n# Start one node on 127.0.0.1:2379, store a key for a minute, and benchmark the node\nraftd "
    "--data-dir data &\nclientctl put greeting hello --ttl 60\nraftd-bench measure\n\n# Start a node on "
    "other ports\nraftd --listen-client-urls http://127.0.0.1:3379 --listen-peer-urls "
    "http://127.0.0.1:3380\n\n# See how to install and upgrade a cluster on several machines\nclientctl "
    "setup --help\n"
)

GUIDE: Final = Guide(
    examples=_EXAMPLES,
    groups={
        "Common flags": "name data-dir listen-client-urls listen-peer-urls initial-cluster config-file",
        "Cluster": """advertise-client-urls initial-advertise-peer-urls initial-cluster-state
            initial-cluster-token heartbeat-interval election-timeout leader-priority auto-replace-after
            rejoin-if-removed""",
        "Storage": """quota-backend-bytes auto-compaction-retention auto-compaction-mode auto-defrag-after
            snapshot-count corrupt-check-time""",
        "Recovery": "restore force-new-cluster bump-revision mark-compacted verify-data",
        "Requests": """max-request-bytes max-txn-ops max-concurrent-streams watch-progress-notify-interval
            enable-grpc-gateway listen-client-http-urls""",
        "Monitoring": """log-level listen-metrics-urls audit-log warning-unary-request-duration
            warning-apply-duration""",
        "TLS for clients": "cert-file key-file trusted-ca-file client-cert-auth client-crl-file",
        "TLS between members": """peer-cert-file peer-key-file peer-trusted-ca-file peer-crl-file
            peer-client-cert-file peer-client-key-file peer-client-cert-auth peer-cert-allowed-cn
            peer-cert-allowed-hostname peer-skip-client-san-verification""",
        "Security": """root-password auth-token-ttl auth-token plaintext-networks host-whitelist
            tls-min-version tls-max-version cipher-suites""",
    },
    synonyms={
        **dict.fromkeys(("port", "host", "bind", "listen", "listen-addr"), "listen-client-urls"),
        "peer-port": "listen-peer-urls",
        **dict.fromkeys(("join", "peers"), "initial-cluster"),
    },
)
