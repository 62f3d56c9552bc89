"""Which files in a machine's folder are delivered, and which services they configure."""

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from cryptography import x509

from clientctl.tools.machines.raftd_python.certificate_files import NAMES
from clientctl.tools.machines.raftd_python.nginx import CONFIGURATION_FILE, COUNT_FILE, COUNTS, instances
from clientctl.tools.machines.raftd_python.settings_files import BACKUP_FILE
from clientctl.tools.machines.system_python.host import PEM_SUFFIXES, Refused, read_text
from clientctl.tools.machines.system_python.systemd import BACKUP_UNIT, NGINX_UNIT

CLIENT_FILE: Final = "clientctl.toml"
PROXY_FILE: Final = "proxyd.toml"
TARGETS_FILE: Final = "prometheus-targets.json"


def read_folder(folder: Path) -> dict[str, str]:
    """Return the files of a folder that are sent to its machine, by relative path. Files with unknown names
    are not sent."""
    names = [*NAMES, CLIENT_FILE]
    if (folder / "peer.crt").exists():
        names += [f"{_node_of(folder)}.toml", BACKUP_FILE, TARGETS_FILE]
    elif (folder / "server.crt").exists():
        names += [PROXY_FILE, COUNT_FILE, BACKUP_FILE, TARGETS_FILE]
    return {name: text for name in names if (text := read_text(folder / name)) is not None}


def stray_files(folder: Path) -> list[Path]:
    """Return the settings and certificates in a folder that are not sent, because their names are unknown."""
    sent = read_folder(folder)
    suffixes = (".toml", *PEM_SUFFIXES)
    return [
        path for path in sorted(folder.glob("[!.]*")) if path.suffix in suffixes and path.name not in sent
    ]


def unit_of(file: str) -> str:
    """Return the service that a file of the folder configures, if any."""
    units = {CLIENT_FILE: "", PROXY_FILE: "proxyd", BACKUP_FILE: BACKUP_UNIT}
    return units.get(file, f"raftd@{file.removesuffix('.toml')}" if file.endswith(".toml") else "")


def proxyd_count(files: Mapping[str, str]) -> int:
    """Return how many proxyd run behind NGINX; 0 without it. Raises Refused."""
    text = files.get(COUNT_FILE, "0").strip()
    if text not in map(str, (0, *COUNTS)):
        raise Refused(f"the folder's {COUNT_FILE} is damaged; run `clientctl setup`")
    return int(text)


def units_of(files: Mapping[str, str]) -> dict[str, str]:
    """Return a folder's services in the order of their start, by their files on the machine. Raises
    Refused."""
    units = {name: unit for name in files if (unit := unit_of(name))}
    if not (count := proxyd_count(files)):
        return units
    units.pop(PROXY_FILE, None)
    return {**instances(count), CONFIGURATION_FILE: NGINX_UNIT, **units}


def _node_of(folder: Path) -> str:
    """Return the name of a folder's node. It is read from the certificate, because a copy of the folder may
    have any name."""
    with suppress(ValueError, IndexError, x509.ExtensionNotFound):
        certificate = x509.load_pem_x509_certificate((read_text(folder / "peer.crt") or "").encode())
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        return names.get_values_for_type(x509.UniformResourceIdentifier)[0].rpartition("/")[2]
    return folder.resolve().name
