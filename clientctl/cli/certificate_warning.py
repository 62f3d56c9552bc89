"""Warns of a client certificate that etcd accepts and raftd refuses, so that it can be reissued before a
migration."""

from functools import cache

from clientctl.cli.output.streams import say
from clientctl.tls import Tls, certificate_incompatibilities


@cache  # some commands make several connections
def warn_of_certificate(tls: Tls) -> None:
    for incompatibility in certificate_incompatibilities(tls):
        say(f"Warning: {incompatibility}")
