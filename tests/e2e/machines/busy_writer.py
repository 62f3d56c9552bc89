"""Like `stock_writer`, but with calls in flight at every proxy at all times. As with a client that balances
its calls, one that has not been sent waits for a connection."""

import sys
import threading
import tomllib
from itertools import count
from pathlib import Path

import grpc

from proto import rpc_pb2, rpc_pb2_grpc

THREADS_PER_PROXY = 4
TIMEOUT_S = 300


def write(stub, prefix, printing):
    for number in count():
        key = f"{prefix}{number}"
        try:
            result = stub.Put(
                rpc_pb2.PutRequest(key=key.encode()), TIMEOUT_S, wait_for_ready=True
            ).header.revision
        except grpc.RpcError as error:
            result = f"{error.code()} {error.details()}"
        with printing:
            print(key, result, flush=True)


def main(prefix):
    settings = tomllib.loads(Path("/etc/raftd/clientctl.toml").read_text())
    credentials = grpc.ssl_channel_credentials(
        *(Path(settings[it]).read_bytes() for it in ("cacert", "key", "cert"))
    )
    printing = threading.Lock()
    for number, url in enumerate(settings["endpoints"].split(",") * THREADS_PER_PROXY):
        options = [("grpc.max_reconnect_backoff_ms", 1000)]
        stub = rpc_pb2_grpc.KVStub(grpc.secure_channel(url.removeprefix("https://"), credentials, options))
        threading.Thread(target=write, args=(stub, f"{prefix}{number}-", printing), daemon=True).start()
    sys.stdin.read()
    printing.acquire()


if __name__ == "__main__":
    main(*sys.argv[1:])
