"""The flags of nodes and proxies for the log of slow requests and the audit log."""

import os
from pathlib import Path

from raftd.serving.usage.slow_log import UNARY_REQUEST_S
from raftd.shared.settings.configuration import option, seconds_of
from raftd.shared.settings.configuration_files import ConfigurationError


def slow_request_option() -> float:
    return option(
        "warning-unary-request-duration",
        seconds_of,
        "Log requests that take longer than this. 0 disables the warning.",
        "DURATION",
        default=UNARY_REQUEST_S,
    )


def audit_log_option() -> Path | None:
    return option(
        "audit-log",
        lambda value: Path(value) if value else None,
        "Append a JSON line to this file for every change, login and rejected request from this server's "
        "clients.",
        "FILE",
        default=None,
    )


def check_audit_log(path: Path | None) -> None:
    """Raise ConfigurationError if the audit log could not be written."""
    if path is None:
        return
    if os.path.exists(path):
        is_writable = os.path.isfile(path) and os.access(path, os.R_OK | os.W_OK)
    else:
        is_writable = os.path.isdir(path.parent) and os.access(path.parent, os.W_OK)
    if not is_writable:
        raise ConfigurationError(
            f"--audit-log {path} cannot be written; specify a regular file in an existing directory that "
            "this user can write to"
        )
