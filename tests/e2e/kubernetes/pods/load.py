"""Stock gRPC clients that write and read until standard input ends, and never retry.

    python -m tests.e2e.kubernetes.pods.load ADDRESS CERTIFICATES PREFIX

Prints each acknowledged key, and a line that starts with `error` for each failure.
"""

import itertools
import os
import sys
import threading
from datetime import datetime
from pathlib import Path

import grpc

from proto import rpc_pb2, rpc_pb2_grpc

CLIENTS = 4
PAUSE_S = 0.1
TIMEOUT_S = 20


def keep_calling(address, credentials, prefix, stopping):
    options = [("grpc.ssl_target_name_override", "localhost"), ("grpc.use_local_subchannel_pool", 1)]
    with grpc.secure_channel(address, credentials, options) as channel:
        keys = rpc_pb2_grpc.KVStub(channel)
        for number in itertools.count():
            key = f"{prefix}{number}".encode()
            try:
                keys.Put(rpc_pb2.PutRequest(key=key, value=key), timeout=TIMEOUT_S)
                os.write(1, key + b"\n")
                if keys.Range(rpc_pb2.RangeRequest(key=key), timeout=TIMEOUT_S).count != 1:
                    os.write(1, b"error: a read misses " + key + b"\n")
            except grpc.RpcError as error:
                os.write(1, f"error at {datetime.now()}: {key} {error.code()} {error.details()!r}\n".encode())
            if stopping.wait(PAUSE_S):
                return


def main(address, certificates, prefix):
    files = (Path(certificates, name).read_bytes() for name in ("ca.crt", "tls.key", "tls.crt"))
    credentials, stopping = grpc.ssl_channel_credentials(*files), threading.Event()
    for number in range(CLIENTS):
        arguments = (address, credentials, f"{prefix}{number}/", stopping)
        threading.Thread(target=keep_calling, args=arguments).start()
    sys.stdin.read()
    stopping.set()


if __name__ == "__main__":
    main(*sys.argv[1:])
