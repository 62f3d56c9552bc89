"""The files that put NGINX in front of several proxyd on one machine.

A delivery runs NGINX as `UNIT`, apart from any other site's configuration and reloads. `make reference`
generates `deploy/nginx/passthrough.conf` from the same text.
"""

import os
import re
import sys
import tomllib
from collections.abc import Sequence
from pathlib import Path, PurePosixPath
from typing import Final

from clientctl.tools.machines.raftd_python.toml_text import with_value
from clientctl.tools.machines.system_python.host import STREAM_MODULES, read_text
from clientctl.tools.machines.system_python.systemd import NGINX_UNIT

COUNT_FILE: Final = "proxyd-count"
"""In a proxy's folder: how many proxyd run behind NGINX. Without it, one proxyd has the clients' port."""
COUNTS: Final = range(2, 17)
CONFIGURATION_FILE: Final = "raftd-nginx.conf"
HEADER: Final = "# Written by `clientctl deliver`, which overwrites any changes.\n"
DROP_IN: Final = "proxyd@.service.d/siblings.conf"
SOURCE_NETWORK: Final = "127.0.79.0/24"
"""NGINX connects from here if it sends PROXY headers, and otherwise from 127.0.0.1, so a proxyd serves both
configurations without guessing."""
FIRST_PORT: Final = 5401
"""The port of the first proxyd, after which its unit is named."""
PROBE_PORT: Final = 5400
"""Where monitoring finds NGINX, on loopback."""
SIBLINGS_DIRECTORY: Final = "/run/raftd-proxyd"
MEMORY_PER_PROXYD_MIB: Final = 128
PROXYD_FILES: Final = 65536
MEMORY_PER_CLIENT_BYTES: Final = 128 * 1024
"""These two limit a proxyd's connections. They repeat the values in its systemd unit and in
`raftd.serving.transport.descriptors`."""
NGINX_FILES: Final = 1024 * 1024
"""The most that Linux allows by default."""
BACKLOG: Final = 4096
_PORT_SETTINGS: Final = ("listen-metrics-urls", "listen-http-addr")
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
_CONFIGURATION_TEMPLATE: Final = """\
{process}
error_log stderr warn;
# One for every two proxyd.
worker_processes {workers};
# No worker_shutdown_timeout: after a reload, it would cut the connections that former workers still serve.

events {{
    # A full worker refuses everybody, whereas a full proxyd closes connections of the client that has the
    # most. So one worker must be able to carry all: two for each client that is admitted or waiting. The
    # proxyd admit 65,536 clients each, and together 8,192 per GiB of memory. Each connection takes 430 bytes.
    worker_connections {connections};
}}

stream {{
    upstream proxyd {{
        # One line per proxyd. They take turns: least_conn would prefer a hung one, because its clients leave.
        zone proxyd 1m;
        # A proxyd that has just restarted must be used at once, because the next one restarts then.
{servers}
    }}

    # The addresses that NGINX connects from. One has ports for only 28,000 connections to each proxyd.
    split_clients $remote_port $source {{
        25% 127.0.79.1;
        25% 127.0.79.2;
        25% 127.0.79.3;
        * 127.0.79.4;
    }}

    log_format connections '{log_prefix}$remote_addr:$remote_port -> $upstream_addr $status '
                           '$bytes_received/$bytes_sent bytes $session_time s';
    access_log {access_log} connections;

    server {{
        # TCP finds the clients whose machines are gone.
{listeners}

        proxy_pass proxyd;
        # Tells proxyd the client's address. Each proxyd needs --proxy-protocol-networks {source_network}.
        proxy_protocol on;
        proxy_bind $source;
        # Then the next proxyd is tried.
        proxy_connect_timeout 1s;
        # In effect none: a JSON watch or a waiting lock may be silent for any time.
        proxy_timeout 3650d;
        proxy_socket_keepalive on;
    }}
}}
"""
_PROBE_TEMPLATE: Final = """
# Prometheus scrapes this empty page to learn that NGINX runs.
http {{
    access_log off;
    # The default directories are read-only here.
{temporary}
    server {{
        listen 127.0.0.1:{port};
        types {{ }}
        default_type "text/plain; version=0.0.4";
        return 200 "";
    }}
}}
"""
_EXAMPLE_HEADER: Final = """\
# NGINX in front of several proxyd, passing TLS through: a complete nginx.conf for NGINX >= 1.22 with the
# stream module (Debian, Ubuntu: libnginx-mod-stream; Amazon Linux: nginx-mod-stream). docs/guides/proxy.md
# says when to use grpc.conf instead. In raftd's source, `make reference` generates this file.
#
# TLS and HTTP/2 are end-to-end between client and proxyd, so NGINX needs no certificate, and proxyd sees the
# client's certificate, pings, flow control and cancellations. NGINX never sends a request twice: it retries
# only connections that could not be established.

"""
_EXAMPLE_PROCESS: Final = """\
include /etc/nginx/modules-enabled/*.conf;
include /usr/share/nginx/modules/*.conf;
worker_rlimit_nofile {connections};
pid /run/nginx.pid;"""


def lack_of_memory(count: int, memory_mib: int) -> str:
    """Say why a machine is too small for this many proxyd, and what to do; nothing if it is not."""
    if (fitting_count := memory_mib // MEMORY_PER_PROXYD_MIB) >= count:
        return ""
    return (
        f"it has {memory_mib} MiB of memory, and {count} proxyd processes need "
        f"{count * MEMORY_PER_PROXYD_MIB}; use a larger machine, or run `clientctl setup --nginx "
        f"{fitting_count if fitting_count in COUNTS else 0}`"
    )


def unit_settings(settings: str, count: int) -> str:
    """Return what the unit of each proxyd needs in addition, given proxyd.toml. Raises ValueError."""
    # A shutdown reverses the order, so NGINX still carries the replies to the calls in flight.
    text = f"{HEADER}[Unit]\nAfter={NGINX_UNIT}.service\n\n"
    text += f"[Service]\nEnvironment=RAFTD_MEMORY_SHARES={count}\n"
    values = tomllib.loads(settings)
    log_directory = PurePosixPath(str(values.get("audit-log") or values.get("audit_log"))).parent
    if re.fullmatch(r"/var/log/raftd(/[\w@-]+)*", str(log_directory)):
        text += f"LogsDirectory={log_directory.relative_to('/var/log')}\n"
    return text


def instances(count: int) -> dict[str, str]:
    """Return the unit of each proxyd by the name of its settings."""
    numbers = range(FIRST_PORT, FIRST_PORT + count)
    return {f"proxyd-{number}.toml": f"proxyd@{number}" for number in numbers}


def instance_settings(settings: str, index: int) -> str:
    """Return the text of proxyd.toml with the ports of one of `instances`. Raises ValueError."""
    if "proxy-protocol-networks" in (key.replace("_", "-") for key in tomllib.loads(settings)):
        raise ValueError("proxy-protocol-networks cannot be set behind NGINX, which expects no PROXY header")
    port_settings = {
        key: value
        for key, value in tomllib.loads(settings).items()
        if key.replace("_", "-") in _PORT_SETTINGS
    }
    texts = [
        str(item)
        for value in port_settings.values()
        for item in (value if isinstance(value, list) else [value])
    ]
    offset = index * _port_stride({int(port[0]) for text in texts for port in _PORT.finditer(text)})

    def shifted(value: object) -> object:
        if isinstance(value, list):
            return list(map(shifted, value))
        return _PORT.sub(lambda port: str(int(port[0]) + offset), str(value))

    for key, value in port_settings.items():
        settings = with_value(settings, (key,), shifted(value))
    fixed_settings = {"listen-addr": f"127.0.0.1:{FIRST_PORT + index}"}
    fixed_settings |= {"proxy-protocol-networks": SOURCE_NETWORK, "siblings-dir": SIBLINGS_DIRECTORY}
    for key, value in fixed_settings.items():
        settings = with_value(settings, (key.replace("-", "_"),), None)  # remove the other spelling
        settings = with_value(settings, (key,), value)
    return HEADER + settings


def _port_stride(ports: set[int]) -> int:
    """Return the smallest distance between the instances' ports at which no two of them coincide."""
    stride = 1
    while any(port + stride * index in ports for port in ports for index in range(1, max(COUNTS))):
        stride += 1
    return stride


def worker_connections(count: int, memory_bytes: int) -> int:
    """Return NGINX's `worker_connections`: enough for one worker to carry all clients that the proxyd
    processes admit, and a full backlog."""
    # Round up to a power of two. Otherwise each update of the kernel would change the file.
    rounded_bytes = 1 << (memory_bytes - 1).bit_length()
    clients = min(count * PROXYD_FILES, rounded_bytes // MEMORY_PER_CLIENT_BYTES)
    return min(2 * (clients + BACKLOG), NGINX_FILES)


def configuration(address: str, count: int) -> str:
    """Return the configuration of an NGINX on this machine that listens where a single proxyd would."""
    addresses = [address]
    if address.startswith("0.0.0.0:") and read_text(Path("/proc/net/if_inet6")):
        addresses.append(address.replace("0.0.0.0", "[::]"))
    memory_bytes = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    text = _CONFIGURATION_TEMPLATE.format(
        process="\n".join(
            [*(f"include {module};" for module in STREAM_MODULES), "pid /run/raftd-nginx/nginx.pid;"]
        ),
        access_log="syslog:server=unix:/dev/log,nohostname",
        log_prefix="",
        **_template_fields(addresses, range(FIRST_PORT, FIRST_PORT + count), memory_bytes),
    )
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    temporary = "\n".join(f"    {kind}_temp_path /run/raftd-nginx;" for kind in kinds)
    return HEADER + text + _PROBE_TEMPLATE.format(port=PROBE_PORT, temporary=temporary)


def example_configuration() -> str:
    """Return deploy/nginx/passthrough.conf, which suits two proxyd with any amount of memory."""
    fields = _template_fields(["2379"], (23791, 23792), sys.maxsize)
    return _EXAMPLE_HEADER + _CONFIGURATION_TEMPLATE.format(
        process=_EXAMPLE_PROCESS.format_map(fields),
        access_log="/var/log/nginx/connections.log",
        log_prefix="$time_iso8601 ",
        **fields,
    )


def _template_fields(addresses: Sequence[str], ports: Sequence[int], memory_bytes: int) -> dict[str, object]:
    return {
        "workers": (len(ports) + 1) // 2,
        "connections": worker_connections(len(ports), memory_bytes),
        "source_network": SOURCE_NETWORK,
        "servers": "\n".join(f"        server 127.0.0.1:{port} max_fails=0;" for port in ports),
        "listeners": "\n".join(
            f"        listen {address} backlog={BACKLOG} so_keepalive=30s:10s:3;" for address in addresses
        ),
    }
