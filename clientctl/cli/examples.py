"""The examples in the help, by command. Those of the program itself are under the empty name."""

from collections.abc import Mapping
from typing import Final

EXAMPLES: Final[Mapping[str, str]] = {
    "": """
        clientctl put greeting hello --ttl 60   # store a key for a minute
        clientctl get greeting                  # `raftd` starts a local node
        clientctl setup --node n1=10.0.1.11     # describe your machines,
        clientctl deliver                       # install raftd on them,
        clientctl deliver --upgrade             # and upgrade them later
        raftd-bench measure                     # measure latency and throughput
    """,
    "put": """
        clientctl put app/greeting hello
        clientctl put app/session alive --ttl 60
    """,
    "get": """
        clientctl get app/greeting --print-value-only
        clientctl get app/ --prefix --keys-only
    """,
    "export": "clientctl export config/",
    "import": """
        clientctl import config.jsonl --dry-run
        clientctl import settings.json --format object --prefix config/
    """,
    "del": """
        clientctl del app/cache/ --prefix
        clientctl del --range logs/2025 logs/2026
    """,
    "watch": "clientctl watch app/ --prefix",
    "lock": "clientctl lock app/nightly -- ./report.sh",
    "role grant-permission": "clientctl role grant-permission billing readwrite billing/ --prefix",
    "certs init": "clientctl certs init --node n1=10.0.1.11 --client app",
    "auth enable": """
        clientctl user add root
        clientctl user add billing --no-password   # known by its certificate
        clientctl role add billing
        clientctl role grant-permission billing readwrite billing/ --prefix
        clientctl user grant-role billing billing
        clientctl auth enable
    """,
    "setup": r"""
        # Install three nodes, a proxy and a client machine. The proxy keeps the
        # backup, and gets the authorities' keys to renew the certificates.
        clientctl setup --ssh-user ubuntu --ssh-key ~/cluster.pem \
          --node n1=10.0.1.11 --node n2=10.0.1.12 --node n3=10.0.1.13 \
          --proxy p1=10.0.1.10 --client app=10.0.1.20 \
          --backup /var/lib/raftd-backup --renew-on p1
        clientctl deliver

        # Upgrade them to the source tree from which clientctl was installed.
        clientctl deliver --upgrade
    """,
    "restore": """
        clientctl restore                  # the newest state of the backup
        clientctl restore --to '15m ago'   # an earlier one
        clientctl restore --undo           # the data from before the restore
    """,
    "deliver": """
        clientctl deliver --dry-run   # see the plan, after `clientctl setup`
        clientctl deliver             # install, with a user for each client
        clientctl deliver --upgrade   # upgrade to the release of this clientctl
    """,
}
