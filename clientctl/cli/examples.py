"""The examples in the help, by command. The examples for the program itself are under the empty name."""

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
        clientctl put app/colour green --if-value blue
    """,
    "get": """
        clientctl get app/greeting --print-value-only
        clientctl get app/ --prefix --keys-only
        clientctl get app/logo --raw >logo.png
    """,
    "ls": "clientctl ls app/ --tree",
    "export": "clientctl export config/",
    "import": """
        clientctl import config.jsonl --dry-run
        clientctl import settings.json --format object --prefix config/
        clientctl import config.jsonl --overwrite --prune config/
    """,
    "del": """
        clientctl del app/cache/ --prefix
        clientctl del --range logs/2025 logs/2026
    """,
    "watch": """
        clientctl watch app/ --prefix
        clientctl watch app/ --prefix --refresh -- ./render.sh
    """,
    "lock": """
        clientctl lock app/migration -- ./migrate.sh
        clientctl lock app/nightly --wait 0 --min-hold 10m -- ./report.sh
    """,
    "role grant-permission": "clientctl role grant-permission billing readwrite billing/ --prefix",
    "certs init": "clientctl certs init --node n1=10.0.1.11 --client app",
    "auth enable": (
        "\n"
        "        clientctl user add root\n"
        "        clientctl user add billing --no-password   # identified by its certificate\n"
        "        clientctl role add billing\n"
        "        clientctl role grant-permission billing readwrite billing/ --prefix\n"
        "        clientctl user grant-role billing billing\n"
        "        clientctl auth enable\n"
        "    "
    ),
    "setup": (
        "\n"
        "        # Install three nodes, a proxy and a client machine. The proxy keeps the\n"
        "        # backup, and gets the CA keys so that it can renew the certificates.\n"
        "        clientctl setup --ssh-user ubuntu --ssh-key ~/cluster.pem \\\n"
        "          --node n1=10.0.1.11 --node n2=10.0.1.12 --node n3=10.0.1.13 \\\n"
        "          --proxy p1=10.0.1.10 --client app=10.0.1.20 \\\n"
        "          --backup /var/lib/raftd-backup --renew-on p1\n"
        "        clientctl deliver\n"
        "\n"
        "        # Upgrade them to the source tree from which clientctl was installed.\n"
        "        clientctl deliver --upgrade\n"
        "    "
    ),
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
