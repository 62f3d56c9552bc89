"""Interprets settings that were written for Bitnami's image: who may connect to the node, and which cluster
it joins. `raftd.etcd_options` has that image's `ETCD_…` variables."""

import os
from collections.abc import Callable, Mapping
from typing import Final

from raftd.etcd_options import ETCD
from raftd.options import NodeConfiguration
from raftd.shared.existence import file_exists
from raftd.shared.settings.configuration_files import ConfigurationError
from raftd.shared.settings.sources import SWITCHED_OFF
from raftd.shared.settings.variables import value_in_file

CONFIGURATION_FILE: Final = "/opt/bitnami/etcd/conf/etcd.yaml"
"""Bitnami's image reads this file if it is there."""
CLIENT_URL: Final = "http://0.0.0.0:2379"

_ALLOW_NONE: Final = "ALLOW_NONE_AUTHENTICATION"


def has_configuration_file() -> bool:
    """True if `CONFIGURATION_FILE` exists, or if its existence cannot be checked."""
    try:
        return file_exists(CONFIGURATION_FILE) and os.path.isfile(CONFIGURATION_FILE)
    except OSError:  # the attempt to read the file will report the cause
        return True


def without_file_keys(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the environment without the variables that set keys of `CONFIGURATION_FILE`."""
    return {name: value for name, value in environ.items() if not name.startswith(f"{ETCD.file_prefix}_")}


def check_restrictions(node: NodeConfiguration, without_file: NodeConfiguration) -> None:
    """Raise ConfigurationError if the mere presence of `CONFIGURATION_FILE` causes a restriction to be
    ignored. `without_file` is the configuration without that file."""
    ignored_restrictions = [
        setting.name
        for flag, setting in without_file.given.items()
        if flag in ETCD.restrictions and flag not in node.given
        # Unlike the other flags, --enable-grpc-gateway is a restriction when it is off.
        if (setting.value.lower() in SWITCHED_OFF) == (flag == "enable-grpc-gateway")
    ]
    _refuse_to_ignore(ignored_restrictions)


def check_members(node: NodeConfiguration, without_file: NodeConfiguration) -> None:
    """Raise ConfigurationError if a node without data would bootstrap a cluster of its own merely because
    `CONFIGURATION_FILE` is there. `without_file` is the configuration without that file."""
    if len(node.members) <= 1 and (
        len(without_file.members) > 1 or without_file.initial_cluster_state == "existing"
    ):
        flags = ("initial-cluster", "initial-cluster-state")
        _refuse_to_ignore(
            [
                without_file.given[flag].name
                for flag in flags
                if flag in without_file.given and without_file.given[flag] != node.given.get(flag)
            ]
        )


def _refuse_to_ignore(settings: list[str]) -> None:
    if settings:
        raise ConfigurationError(
            f"{', '.join(settings)} would be ignored because {CONFIGURATION_FILE} exists: move the settings "
            "into that file, or do not mount it"
        )


def check_password(node: NodeConfiguration, environ: Mapping[str, str]) -> None:
    """Raise ConfigurationError if the variables ask for a password, but give none."""
    is_asked_for = any(name.removesuffix("_FILE") in (_ALLOW_NONE, "ETCD_ROOT_PASSWORD") for name in environ)
    if is_asked_for and "root-password" not in node.given and not _allows_anybody(environ):
        raise ConfigurationError(
            "ETCD_ROOT_PASSWORD is empty or not set: set it, or allow unauthenticated access with "
            f"{_ALLOW_NONE}=yes"
        )


def listens_everywhere(
    node: NodeConfiguration, environ: Mapping[str, str], warn: Callable[[str], None]
) -> bool:
    """True if the node should listen on `CLIENT_URL`, as Bitnami's image does by default."""
    if "listen-client-urls" in node.given or not (node.root_password or _allows_anybody(environ)):
        return False
    if node.cert_file or node.client_cert_auth or any("AUTO_TLS" in name for name in node.ignored):
        remedy = (
            "TLS was requested, so provide certificates and set ETCD_LISTEN_CLIENT_URLS=https://0.0.0.0:2379"
        )
    elif not node.plaintext_networks:
        remedy = "list the networks that you trust in RAFTD_PLAINTEXT_NETWORKS"
    else:
        return True
    warn(f"no other container can reach this node: {remedy}")
    return False


def _allows_anybody(environ: Mapping[str, str]) -> bool:
    answer = value_in_file(f"{_ALLOW_NONE}_FILE", environ) or environ.get(_ALLOW_NONE, "")
    return answer.strip().lower() in ("yes", "true", "1")
