"""The targets that Prometheus should scrape on a machine, in the format of its `file_sd_configs`."""

import json
import tomllib
from collections.abc import Iterator
from typing import Final

from clientctl.tools.machines.describe.description import Description
from clientctl.tools.machines.machine import Machine
from clientctl.tools.machines.raftd_python.nginx import PROBE_PORT, instance_settings, instances
from clientctl.tools.machines.system_python.systemd import NGINX_UNIT
from raftd.shared.settings.hosts import join_address, split_address
from raftd.shared.tls.identity import Role

BACKUP_METRICS_URL: Final = "http://127.0.0.1:6381"
"""As in raftd-backup.service."""
_LOOPBACK: Final = {"0.0.0.0": "127.0.0.1", "::": "::1"}


def scrape_targets(machine: Machine, description: Description, settings: str) -> str:
    """Return a machine's targets as JSON. `settings` is the text of its server's TOML file. Raises
    ValueError."""
    groups = []
    for job, instance, url in _programs(machine, description, settings):
        if url:
            scheme, _, address = url.removesuffix("/").partition("://")
            host, port = split_address(address)
            labels = {"cluster": description.cluster, "job": job, "instance": instance}
            target = join_address(_LOOPBACK.get(host, host), port)
            groups.append({"targets": [target], "labels": labels | {"__scheme__": scheme.lower()}})
    return json.dumps(groups, indent=2) + "\n"


def _programs(machine: Machine, description: Description, settings: str) -> Iterator[tuple[str, str, str]]:
    """Yield the job, the instance and the metrics URL of each program on the machine."""
    name = machine.name
    if machine.role is Role.NODE:
        yield "raftd", name, _metrics_url(settings)
    elif description.nginx:
        for index, unit in enumerate(instances(description.nginx).values()):
            yield "proxyd", f"{name}/{unit}", _metrics_url(instance_settings(settings, index))
        yield NGINX_UNIT, name, f"http://127.0.0.1:{PROBE_PORT}"
    else:
        yield "proxyd", name, _metrics_url(settings)
    if description.backup and name == description.backup_on:
        yield "raftd-backup", name, BACKUP_METRICS_URL


def _metrics_url(settings: str) -> str:
    """Return one of the server's metrics URLs, preferring plain HTTP, which needs no certificate."""
    values = {key.replace("_", "-"): value for key, value in tomllib.loads(settings).items()}
    given = values.get("listen-metrics-urls", "")
    urls = [str(url).strip() for url in (given if isinstance(given, list) else str(given).split(","))]
    return min(urls, key=lambda url: url.lower().startswith("https"), default="")
