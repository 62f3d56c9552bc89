"""The files that put NGINX in front of several proxyd on one machine.

The distribution's program runs as a service of its own, so another site's configuration, and its reloads,
concern neither. The settings are those that `deploy/nginx/passthrough.conf` explains.
"""

import os
import re
import tomllib
from importlib.util import find_spec
from pathlib import Path, PurePosixPath
from typing import Final

from clientctl.tools.machines.raftd_python.toml_text import with_value
from clientctl.tools.machines.system_python.host import STREAM_MODULES, read_text

COUNT_FILE: Final = "proxyd-count"
"""In a proxy's folder: how many proxyd run behind NGINX. Without it, one proxyd has the clients' port."""
COUNTS: Final = range(2, 17)
FIRST_PORT: Final = 5401
CONFIGURATION_FILE: Final = "raftd-nginx.conf"
HEADER: Final = "# Written by `clientctl deliver`, which overwrites any changes.\n"
DROP_IN: Final = "proxyd@.service.d/siblings.conf"
SOURCE_NETWORK: Final = "127.0.79.0/24"
"""NGINX connects from here if it sends PROXY headers, and otherwise from 127.0.0.1, so a proxyd serves both
configurations without guessing."""
SIBLINGS_DIRECTORY: Final = "/run/raftd-proxyd"
MEMORY_PER_PROXYD_MIB: Final = 128
PROXYD_FILES: Final = 65536
MEMORY_PER_CLIENT_BYTES: Final = 128 * 1024
"""What bounds a proxyd's connections, as in its unit and in `raftd.shared.transport.server.descriptors`."""
NGINX_FILES: Final = 1024 * 1024
"""The most that Linux allows by default."""
BACKLOG: Final = 4096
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
LimitNOFILE={NGINX_FILES}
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
worker_processes {workers};
pid /run/raftd-nginx/nginx.pid;
error_log stderr warn;

events {{
    worker_connections {connections};
}}

stream {{
    upstream proxyd {{
        zone proxyd 1m;
        # A proxyd that has just restarted must be used at once, because the next one restarts then.
{servers}
    }}

    split_clients $remote_port $source {{
        25% 127.0.79.1;
        25% 127.0.79.2;
        25% 127.0.79.3;
        * 127.0.79.4;
    }}

    log_format connections '$remote_addr:$remote_port -> $upstream_addr $status '
                           '$bytes_received/$bytes_sent bytes $session_time s';
    access_log syslog:server=unix:/dev/log,nohostname connections;

    server {{
{listeners}
        proxy_pass proxyd;
{addressing}\
        proxy_connect_timeout 1s;
        proxy_timeout 3650d;
        proxy_socket_keepalive on;
    }}
}}
"""
_ADDRESSING: Final = """\
        proxy_protocol on;
        proxy_bind $source;
"""


def release_reads_headers() -> bool:
    """False for an earlier release, whose proxyd knows neither PROXY headers nor siblings."""
    try:
        return find_spec("proxyd.siblings") is not None
    except ImportError:
        return False


def sends_headers(configuration: str) -> bool:
    return "proxy_protocol" in configuration.split()


def lack_of_memory(count: int, memory_mib: int) -> str:
    """Say why a machine is too small for this many proxyd, and what to do; nothing if it is not."""
    if (fitting := memory_mib // MEMORY_PER_PROXYD_MIB) >= count:
        return ""
    return (
        f"it has {memory_mib} MiB of memory, and {count} proxyd need {count * MEMORY_PER_PROXYD_MIB}; "
        f"use a larger machine, or run `clientctl setup --nginx {fitting if fitting in COUNTS else 0}`"
    )


def unit_settings(settings: str, count: int) -> str:
    """Return what the unit of each proxyd needs in addition, given proxyd.toml. Raises ValueError."""
    text = f"{HEADER}[Service]\nEnvironment=RAFTD_MEMORY_SHARES={count}\n"
    values = tomllib.loads(settings)
    logs = PurePosixPath(str(values.get("audit-log") or values.get("audit_log"))).parent
    if re.fullmatch(r"/var/log/raftd(/[\w@-]+)*", str(logs)):
        text += f"LogsDirectory={logs.relative_to('/var/log')}\n"
    return text


def instances(count: int) -> dict[str, str]:
    """Return the unit of each proxyd by the name of its settings. They are named after their ports."""
    return {f"proxyd-{port}.toml": f"proxyd@{port}" for port in range(FIRST_PORT, FIRST_PORT + count)}


def instance_settings(settings: str, index: int) -> str:
    """Return the text of proxyd.toml with the ports of one of `instances`. Raises ValueError."""
    if "proxy-protocol-networks" in (key.replace("_", "-") for key in tomllib.loads(settings)):
        raise ValueError("proxy-protocol-networks cannot be set behind NGINX, which expects no PROXY header")
    own = {
        key: value for key, value in tomllib.loads(settings).items() if key.replace("_", "-") in _OWN_PORTS
    }
    texts = [str(item) for value in own.values() for item in (value if isinstance(value, list) else [value])]
    offset = index * _stride({int(port[0]) for text in texts for port in _PORT.finditer(text)})

    def shifted(value: object) -> object:
        if isinstance(value, list):
            return list(map(shifted, value))
        return _PORT.sub(lambda port: str(int(port[0]) + offset), str(value))

    for key, value in own.items():
        settings = with_value(settings, (key,), shifted(value))
    fixed = {"listen-addr": f"127.0.0.1:{FIRST_PORT + index}"}
    if release_reads_headers():
        fixed |= {"proxy-protocol-networks": SOURCE_NETWORK, "siblings-dir": SIBLINGS_DIRECTORY}
    for key, value in fixed.items():
        settings = with_value(with_value(settings, (key.replace("-", "_"),), None), (key,), value)
    return HEADER + settings


def _stride(ports: set[int]) -> int:
    """Return the smallest distance between the instances' ports at which no two of them coincide."""
    stride = 1
    while any(port + stride * index in ports for port in ports for index in range(1, max(COUNTS))):
        stride += 1
    return stride


def worker_connections(count: int, memory_bytes: int) -> int:
    """Return enough for one worker to carry all that the proxyd admit, and a full backlog."""
    rounded_bytes = 1 << (memory_bytes - 1).bit_length()  # or each update of the kernel would change the file
    clients = min(count * PROXYD_FILES, rounded_bytes // MEMORY_PER_CLIENT_BYTES)
    return min(2 * (clients + BACKLOG), NGINX_FILES)


def configuration(address: str, count: int, *, with_headers: bool = True) -> str:
    """Return the configuration of an NGINX that listens where a single proxyd would."""
    addresses = [address]
    if address.startswith("0.0.0.0:") and read_text(Path("/proc/net/if_inet6")):
        addresses.append(address.replace("0.0.0.0", "[::]"))
    ports = range(FIRST_PORT, FIRST_PORT + count)
    return HEADER + _CONFIGURATION.format(
        modules="\n".join(f"include {pattern};" for pattern in STREAM_MODULES),
        workers=(count + 1) // 2,
        connections=worker_connections(count, os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")),
        addressing=_ADDRESSING if with_headers else "",
        servers="\n".join(f"        server 127.0.0.1:{port} max_fails=0;" for port in ports),
        listeners="\n".join(
            f"        listen {address} backlog={BACKLOG} so_keepalive=30s:10s:3;" for address in addresses
        ),
    )
