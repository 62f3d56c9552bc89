"""Conventions for environment variables in containers: values in files, and Kubernetes' service links."""

import re
from collections.abc import Mapping
from typing import Final

from raftd.shared.encoding.text_files import decode_text
from raftd.shared.settings.configuration_files import ConfigurationError

VALUE_BYTES_MAX: Final = 1 << 16

_SERVICE_LINK: Final = r"\w+_(SERVICE_HOST|SERVICE_PORT\w*|PORT_\d+_(TCP|UDP|SCTP)(_ADDR|_PORT|_PROTO)?)"


def value_in_file(name: str, environ: Mapping[str, str]) -> str:
    """Return the text of the file that a variable such as ETCD_NAME_FILE names, without its last line
    breaks; "" if the variable is not set. Raises ConfigurationError."""
    if not (path := environ.get(name)):
        return ""
    try:
        with open(path, "rb") as file:
            data = file.read(VALUE_BYTES_MAX + 1)
        if len(data) > VALUE_BYTES_MAX:
            problem = f"it is larger than {VALUE_BYTES_MAX} bytes"
        elif value := decode_text(data).rstrip("\r\n"):
            return value
        else:
            problem = "it is empty"
    except OSError as error:
        problem = str(error.strerror)
    except UnicodeError:
        problem = "it is not UTF-8 text"
    raise ConfigurationError(
        f"{name} points to {path}: {problem}; specify a readable file that contains the value"
    )


def is_service_link(name: str, value: str) -> bool:
    """True for the variables that Kubernetes sets for each Service, such as ETCD_SERVICE_HOST."""
    is_url = name.endswith("_PORT") and value.startswith(("tcp://", "udp://", "sctp://"))
    return is_url or re.fullmatch(_SERVICE_LINK, name) is not None
