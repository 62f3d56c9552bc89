"""etcd's URLs for Unix domain sockets: `unix://PATH`, and `unixs://PATH` with TLS.

Unlike a TCP address, such an address keeps its scheme wherever it is passed on.
"""


def socket_path(address: str) -> str | None:
    """Return the path in a Unix socket's URL; None for any other address."""
    scheme, separator, path = address.partition("://")
    return path if separator and scheme in ("unix", "unixs") else None


def server_name(path: str) -> str:
    """Return the name that the server's certificate must have. As in etcd, that is HOST if the socket file is
    named HOST:PORT, and localhost otherwise."""
    host, separator, _ = path.rpartition("/")[2].rpartition(":")
    return host if separator else "localhost"
