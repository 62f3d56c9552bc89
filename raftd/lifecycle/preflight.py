"""Finds every problem with the files that a configuration refers to, so that a failed start can report them
all at once. Nothing here modifies a file."""

from collections.abc import Iterator
from contextlib import suppress

from raftd.options import NodeConfiguration
from raftd.security import Security, certificate_problems
from raftd.shared.settings.configuration import Refused
from raftd.shared.tls.files import CertificateRefused
from raftd.shared.tls.loader import NotValidYet
from raftd.store import StoreRefused
from raftd.store.files.directory import refuse_etcd_data


def file_problems(configuration: NodeConfiguration) -> Iterator[str]:
    """Yield a line for each problem with the certificates and the data directory. Blocks."""
    yield from map(configuration.respelled, certificate_problems(configuration))
    try:
        with suppress(OSError):  # an unreadable directory is reported once the configuration is valid
            refuse_etcd_data(configuration.directory)
    except StoreRefused as refused:
        yield str(refused)


def load_security(configuration: NodeConfiguration) -> Security:
    """Load the certificates. Raises `NotValidYet`, or `Refused` with all problems. Blocks."""
    try:
        return Security(configuration)
    except NotValidYet:
        raise
    except CertificateRefused as refused:
        problems = [configuration.respelled(str(refused)), *file_problems(configuration)]
        raise Refused(problems, configuration) from None
