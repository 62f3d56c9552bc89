"""Runs on a machine: calls each address with each key, by grpcio, and prints the statuses as JSON.

probe.py CA METHOD KEY,… ADDRESS,…        a KEY is the path of a .crt and a .key, without the ending
"""

import json
import sys
from pathlib import Path

import grpc


def status_of(ca, method, key, address):
    files = (Path(name).read_bytes() for name in (ca, f"{key}.key", f"{key}.crt"))
    with grpc.secure_channel(address, grpc.ssl_channel_credentials(*files)) as channel:
        try:
            channel.unary_unary(method)(b"", timeout=30)
        except grpc.RpcError as error:
            return f"{error.code().name}: {error.details()}"
    return "OK"


if __name__ == "__main__":
    ca, method, keys, addresses = sys.argv[1:]
    pairs = [(key, address) for key in keys.split(",") for address in addresses.split(",")]
    print(json.dumps({" at ".join(pair): status_of(ca, method, *pair) for pair in pairs}))
