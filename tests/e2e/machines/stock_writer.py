"""Like `writer`, but with grpcio, which repeats no call. Several connections take turns."""

import select
import sys
import tomllib
from itertools import cycle
from pathlib import Path

import grpc

from proto import rpc_pb2, rpc_pb2_grpc

CONNECTIONS = 12
PAUSE_S = 0.1
TIMEOUT_S = 90


def main(prefix):
    settings = tomllib.loads(Path("/etc/raftd/clientctl.toml").read_text())
    files = (Path(settings[name]).read_bytes() for name in ("cacert", "key", "cert"))
    address, credentials = (
        settings["endpoints"].removeprefix("https://"),
        grpc.ssl_channel_credentials(*files),
    )
    options = [("grpc.use_local_subchannel_pool", 1)]
    stubs = [
        rpc_pb2_grpc.KVStub(grpc.secure_channel(address, credentials, options)) for _ in range(CONNECTIONS)
    ]
    for number, stub in enumerate(cycle(stubs)):
        key = f"{prefix}{number}"
        try:
            print(key, stub.Put(rpc_pb2.PutRequest(key=key.encode()), TIMEOUT_S).header.revision, flush=True)
        except grpc.RpcError as error:
            print(key, error.code(), error.details(), flush=True)
        if select.select([sys.stdin], [], [], PAUSE_S)[0]:
            return


if __name__ == "__main__":
    main(*sys.argv[1:])
