"""The files that put NGINX in front of several proxyd on one machine.

The distribution's program runs as a service of its own, so another site's configuration, and its reloads,
concern neither. The settings are those that `deploy/nginx/passthrough.conf` explains.
"""

import re
import tomllib
from pathlib import Path
from typing import Final

from clientctl.tools.machines.raftd_python.toml_text import with_value
from clientctl.tools.machines.system_python.host import STREAM_MODULES, read_text

COUNT_FILE: Final = "proxyd-count"
"""In a proxy's folder: how many proxyd run behind NGINX. Without it, one proxyd has the clients' port."""
COUNTS: Final = range(2, 17)
FIRST_PORT: Final = 5401
CONFIGURATION_FILE: Final = "raftd-nginx.conf"
HEADER: Final = "# Written by `clientctl deliver`, which overwrites any changes.\n"
_OWN_PORTS: Final = ("listen-metrics-urls", "listen-http-addr")
_PORT: Final = re.compile(r"(?<=:)[1-9]\d*(?=/? *(,|$))")
_COMMAND: Final = f"/usr/sbin/nginx -e stderr -c /etc/raftd/{CONFIGURATION_FILE}"
UNIT: Final = f"""{HEADER}\
[Unit]
Description=NGINX in front of raftd's proxies
After=network-online.target
Wants=network-online.target
StartLimitIntervalSec=0

[Service]
Type=forking
PIDFile=/run/raftd-nginx/nginx.pid
ExecStart={_COMMAND}
ExecReload={_COMMAND} -s reload
Restart=always
RestartSec=1s
RuntimeDirectory=raftd-nginx
LimitNOFILE=65536
# It needs no key, so it does not run as the user raftd.
DynamicUser=yes
CapabilityBoundingSet=
ProtectHome=yes
PrivateDevices=yes
RestrictAddressFamilies=AF_INET AF_INET6 AF_UNIX
RestrictNamespaces=yes
SystemCallFilter=@system-service
SystemCallErrorNumber=EPERM

[Install]
WantedBy=multi-user.target
"""
_CONFIGURATION: Final = """\
{modules}
worker_processes auto;
pid /run/raftd-nginx/nginx.pid;
error_log stderr warn;
worker_shutdown_timeout 1m;

events {{
    worker_connections 16384;
}}

stream {{
    upstream proxyd {{
        zone proxyd 1m;
        least_conn;
        # A proxyd that has just restarted must be used at once, because the next one restarts then.
{servers}
    }}

    log_format connections '$remote_addr:$remote_port -> $upstream_addr $status '
                           '$bytes_received/$bytes_sent bytes $session_time s';
    access_log syslog:server=unix:/dev/log,nohostname connections;

    server {{
{listeners}
        proxy_pass proxyd;
        proxy_connect_timeout 1s;
        proxy_timeout 2m;
        proxy_socket_keepalive on;
    }}
}}
"""


def instances(count: int) -> dict[str, str]:
    """Return the unit of each proxyd by the name of its settings. They are named after their ports."""
    return {f"proxyd-{port}.toml": f"proxyd@{port}" for port in range(FIRST_PORT, FIRST_PORT + count)}


def instance_settings(settings: str, index: int) -> str:
    """Return the text of proxyd.toml with the ports of one of `instances`. Raises ValueError."""
    own = {
        key: value for key, value in tomllib.loads(settings).items() if key.replace("_", "-") in _OWN_PORTS
    }
    texts = [str(it) for value in own.values() for it in (value if isinstance(value, list) else [value])]
    offset = index * _stride({int(port[0]) for text in texts for port in _PORT.finditer(text)})

    def shifted(value: object) -> object:
        if isinstance(value, list):
            return list(map(shifted, value))
        return _PORT.sub(lambda port: str(int(port[0]) + offset), str(value))

    for key, value in own.items():
        settings = with_value(settings, (key,), shifted(value))
    settings = with_value(settings, ("listen_addr",), None)
    return HEADER + with_value(settings, ("listen-addr",), f"127.0.0.1:{FIRST_PORT + index}")


def _stride(ports: set[int]) -> int:
    """Return the smallest distance between the instances' ports at which no two of them coincide."""
    stride = 1
    while any(port + stride * index in ports for port in ports for index in range(1, max(COUNTS))):
        stride += 1
    return stride


def configuration(address: str, count: int) -> str:
    """Return the configuration of an NGINX that listens where a single proxyd would."""
    addresses = [address]
    if address.startswith("0.0.0.0:") and read_text(Path("/proc/net/if_inet6")):
        addresses.append(address.replace("0.0.0.0", "[::]"))
    ports = range(FIRST_PORT, FIRST_PORT + count)
    return HEADER + _CONFIGURATION.format(
        modules="\n".join(f"include {pattern};" for pattern in STREAM_MODULES),
        servers="\n".join(f"        server 127.0.0.1:{port} max_fails=0;" for port in ports),
        listeners="\n".join(f"        listen {it} backlog=4096 so_keepalive=30s:10s:3;" for it in addresses),
    )
