"""The rules that relate a node's options to each other: the defaults that depend on other options, and the
conflicts that prevent startup.

A configuration that starts etcd starts raftd too, unless that would be unsafe.
"""

import socket
from collections.abc import Collection, Iterator
from dataclasses import replace
from typing import Final
from urllib.parse import urlsplit

from raftd import config
from raftd.options.declarations import ELECTION_TIMEOUT_MAX_MS, PEER_TLS, NodeOptions
from raftd.serving.usage.options import check_audit_log
from raftd.shared.limits import BUMP_REVISION_AUTO
from raftd.shared.settings.configuration import problem_of
from raftd.shared.settings.hosts import join_address, split_address
from raftd.shared.settings.unix_urls import socket_path
from raftd.shared.tls.options import (
    CLIENT_PORT_TLS,
    dialed_url_problems,
    is_secure,
    metrics_url_problems,
    outside_url_problems,
    url_problems,
)

HEARTBEATS_PER_ELECTION_TIMEOUT: Final = 5
"""The election timeout must span at least this many heartbeats, as in etcd."""
DEFAULT_HEARTBEATS_PER_ELECTION_TIMEOUT: Final = 10
ELECTION_TIMEOUT_MIN_MS: Final = 10 * config.TICK_MS

_ANY_HOST: Final = ("0.0.0.0", "::")
_MEMBER_FLAGS: Final = {"name", "initial-cluster", "listen-peer-urls", "initial-advertise-peer-urls"}


# Defaults and corrections.


def completed[C: NodeOptions](node: C) -> C:
    """Fill in the defaults that depend on other options, and correct the mistakes that etcd tolerates."""
    return _with_reachable_client_urls(_with_peer_urls(_with_timers(node)))


def _with_timers[C: NodeOptions](node: C) -> C:
    heartbeat_ms, timeout_ms = node.heartbeat_interval_ms, node.election_timeout_ms
    if timeout_ms < HEARTBEATS_PER_ELECTION_TIMEOUT * heartbeat_ms:
        if "election-timeout" in node.given:
            return node
        timeout_ms = min(DEFAULT_HEARTBEATS_PER_ELECTION_TIMEOUT * heartbeat_ms, ELECTION_TIMEOUT_MAX_MS)
    if heartbeat_ms < config.TICK_MS:
        node = node.corrected("heartbeat-interval", f"the minimum is {config.TICK_MS}ms")
    if timeout_ms < ELECTION_TIMEOUT_MIN_MS:
        node = node.corrected("election-timeout", f"the minimum is {ELECTION_TIMEOUT_MIN_MS}ms")
    return replace(
        node,
        heartbeat_interval_ms=max(heartbeat_ms, config.TICK_MS),
        election_timeout_ms=max(timeout_ms, ELECTION_TIMEOUT_MIN_MS),
    )


def _with_peer_urls[C: NodeOptions](node: C) -> C:
    secure_urls = tuple(filter(is_secure, node.listen_peer_urls))
    if secure_urls and secure_urls != node.listen_peer_urls:
        reason = "any process could impersonate a member at its plaintext URLs, so they are not served"
        node = replace(node.corrected("listen-peer-urls", reason), listen_peer_urls=secure_urls)
    # As in etcd, --initial-cluster may spell this member's address differently, such as with a host name. If
    # all the URLs that it lists for this member lead to this node, advertise them, so that the two settings
    # agree.
    listed_urls = tuple(url for name, url in node.initial_cluster if name == node.name)
    own_urls = node.initial_advertise_peer_urls or node.listen_peer_urls
    matches = _is_same_address if node.initial_advertise_peer_urls else _is_served_by
    if not set(listed_urls) <= set(own_urls) and all(
        any(matches(url, other) for other in own_urls) for url in listed_urls
    ):
        return replace(node, initial_advertise_peer_urls=listed_urls)
    return node


def may_lead_to(url: str, listen_url: str) -> bool:
    """True if a connection to `url` might reach the listener, which includes the cases where we cannot tell.
    Blocks on DNS."""
    is_unknown = _host_of(listen_url) in _ANY_HOST or not _addresses_of(_host_of(url))
    return is_secure(url) == is_secure(listen_url) and (is_unknown or _is_same_address(url, listen_url))


def _is_served_by(url: str, listen_url: str) -> bool:
    """True if connections to `url` reach the listener. For a wildcard listener, only the scheme and the port
    are compared, because a pod's name may not resolve until the pod is ready."""
    if _host_of(listen_url) not in _ANY_HOST or socket_path(url):
        return _is_same_address(url, listen_url)
    return (is_secure(url), urlsplit(url).port) == (is_secure(listen_url), urlsplit(listen_url).port)


def _is_same_address(url: str, other: str) -> bool:
    """True if two URLs have the same scheme and port, and their hosts share an IP address. Blocks on DNS."""
    if socket_path(url) or socket_path(other):
        return url == other
    first, second = urlsplit(url), urlsplit(other)
    if (first.scheme, first.port) != (second.scheme, second.port):
        return False
    return url == other or not _addresses_of(first.hostname).isdisjoint(_addresses_of(second.hostname))


def _addresses_of(host: str | None) -> set[object]:
    try:
        return {address[0] for *_, address in socket.getaddrinfo(host, None)}
    except OSError, UnicodeError:
        return set()


def _with_reachable_client_urls[C: NodeOptions](node: C) -> C:
    """Replace 0.0.0.0 in the advertised client URLs, or proxies and clients would dial their own machines."""
    peer_host = _host_of(node.peer_urls[0])
    if peer_host in (None, *_ANY_HOST) or all(_host_of(url) not in _ANY_HOST for url in node.client_urls):
        return node
    host, _ = split_address(urlsplit(node.peer_urls[0]).netloc)
    urls = dict.fromkeys(
        f"{urlsplit(url).scheme}://{join_address(host, urlsplit(url).port or 0)}"
        if _host_of(url) in _ANY_HOST
        else url
        for url in node.client_urls
    )
    reason = (
        "other machines cannot reach its host, so the peer URL's host is advertised instead: "
        f"{','.join(urls)}"
    )
    return replace(node.corrected("advertise-client-urls", reason), advertise_client_urls=tuple(urls))


def _host_of(url: str) -> str | None:
    return None if socket_path(url) else urlsplit(url).hostname


def unwise(node: NodeOptions) -> dict[str, str]:
    """Return a warning for each flag that is valid, but probably does not do what the user intended."""
    reasons = {}
    if node.cert_file and node.plaintext_client_urls:
        urls = ",".join(node.plaintext_client_urls)
        where = "this machine and in --plaintext-networks" if node.plaintext_networks else "this machine"
        reasons["cert-file"] = f"every process on {where} can use {urls} without a certificate"
    if node.peer_cert_file and not node.has_secure_peers:
        reasons["peer-cert-file"] = "it is not used, because the peer URLs are plaintext"
    elif node.peer_cert_file and not node.peer_client_cert_auth:
        reasons["peer-client-cert-auth"] = (
            "members are identified by their certificates, so certificates are always required"
        )
    if any(_host_of(url) in _ANY_HOST for url in node.peer_urls):
        reasons["initial-advertise-peer-urls"] = "other machines cannot reach its host, so no member can join"
    return reasons


# Contradictions.


def problems(node: NodeOptions, invalid: Collection[str]) -> Iterator[str]:
    """See `Configuration.problems`."""
    if {"heartbeat-interval", "election-timeout"}.isdisjoint(invalid):
        least_ms = HEARTBEATS_PER_ELECTION_TIMEOUT * node.heartbeat_interval_ms
        if node.election_timeout_ms < least_ms:
            yield (
                f"--election-timeout {node.election_timeout_ms} is too close to --heartbeat-interval "
                f"{node.heartbeat_interval_ms}; use at least {least_ms}"
            )
    if {"bump-revision", "mark-compacted", "restore", "force-new-cluster"}.isdisjoint(invalid):
        yield from _restore_problems(node)
    try:
        # Reading `retention` parses the flag, which requires a valid mode.
        if "auto-compaction-mode" not in invalid:
            _ = node.retention
    except ValueError as error:
        yield f"--auto-compaction-retention {node.auto_compaction_retention}: expected {error}"
    yield from problem_of(lambda: check_audit_log(node.audit_log))
    if _MEMBER_FLAGS.isdisjoint(invalid):
        yield from _address_problems(node)
        yield from _member_problems(node)
    yield from _client_tls_problems(node)
    yield from _peer_tls_problems(node)


def _restore_problems(node: NodeOptions) -> Iterator[str]:
    if node.bump_revision != BUMP_REVISION_AUTO and bool(node.bump_revision) != node.mark_compacted:
        yield "--bump-revision and --mark-compacted must be used together; specify both or neither"
    if node.bump_revision and node.restore is None and not node.force_new_cluster:
        yield "--bump-revision requires --restore or --force-new-cluster; add one of them, or remove it"


def _address_problems(node: NodeOptions) -> Iterator[str]:
    for flags, client_urls, peer_urls in (
        ("--listen-client-urls and --listen-peer-urls", node.served_client_urls, node.listen_peer_urls),
        (
            "--advertise-client-urls and --initial-advertise-peer-urls",
            node.advertise_client_urls,
            node.peer_urls,
        ),
    ):
        for url in client_urls:
            if url in peer_urls and not socket_path(url) and urlsplit(url).port:
                yield f"{flags} are both {url}; give each its own port"
    for url in node.plaintext_client_urls:
        secure_url = url.replace("://", "s://", 1)
        if secure_url in node.served_client_urls and (socket_path(url) or urlsplit(url).port):
            yield f"clients cannot be served at both {url} and {secure_url}; give each its own address"
    if len(node.members) == 1:
        return  # nobody is ever redirected to a lone member, so it may advertise anything, as in etcd
    for flag, urls in (
        ("--advertise-client-urls", node.client_urls),
        ("--initial-advertise-peer-urls", node.peer_urls),
    ):
        for url in urls:
            if not socket_path(url) and (_host_of(url) in _ANY_HOST or not urlsplit(url).port):
                yield (
                    f"{flag}: {url} is not an address that others can connect to; specify a host and a port"
                )


def _member_problems(node: NodeOptions) -> Iterator[str]:
    urls = [url for _, url in node.initial_cluster]
    if node.name not in node.members:
        names = ", ".join(node.members)
        yield f"--name {node.name} is not in --initial-cluster ({names}); correct one of them"
    for name, url in node.initial_cluster:
        if urls.count(url) > 1:
            yield f"--initial-cluster lists {url} twice; each member needs its own URL"
        elif name == node.name and url not in node.peer_urls:
            yield (
                f"--initial-cluster lists {name} at {url}, but --initial-advertise-peer-urls is "
                f"{','.join(node.peer_urls)}; correct one of them"
            )


def _client_tls_problems(node: NodeOptions) -> Iterator[str]:
    yield from problem_of(lambda: node.client_certificates)
    has_certificates = any((node.cert_file, node.key_file, node.trusted_ca_file))
    urls_by_flag = {
        "listen-client-urls": node.listen_client_urls,
        "listen-client-http-urls": node.listen_client_http_urls,
    }
    if "advertise-client-urls" in node.given:
        urls_by_flag["advertise-client-urls"] = node.advertise_client_urls
    for flag, urls in urls_by_flag.items():
        yield from url_problems(
            flag, urls, CLIENT_PORT_TLS, node.plaintext_networks, has_certificates=has_certificates
        )
    yield from metrics_url_problems(node.listen_metrics_urls, has_certificates=has_certificates)


def _peer_tls_problems(node: NodeOptions) -> Iterator[str]:
    yield from problem_of(lambda: node.peer_certificates)
    yield from problem_of(lambda: node.peer_client_certificates)
    has_certificates = any((node.peer_cert_file, node.peer_key_file, node.peer_trusted_ca_file))
    if (node.peer_allowed_names or node.peer_allowed_hostnames) and not (
        has_certificates and node.has_secure_peers
    ):
        flag = "--peer-cert-allowed-cn" if node.peer_allowed_names else "--peer-cert-allowed-hostname"
        yield f"{flag} needs --peer-cert-file and https:// peer URLs"
    url_problems_of = dialed_url_problems if node.has_secure_peers else url_problems
    for flag, urls in (
        ("listen-peer-urls", node.listen_peer_urls),
        ("initial-advertise-peer-urls", node.initial_advertise_peer_urls),
        ("initial-cluster", [url for _, url in node.initial_cluster]),
    ):
        yield from url_problems_of(
            flag, urls, PEER_TLS, node.plaintext_networks, has_certificates=has_certificates
        )
    if not node.has_secure_peers and len(node.members) > 1:
        yield from outside_url_problems(
            "initial-cluster", list(node.members.values()), node.plaintext_networks
        )
