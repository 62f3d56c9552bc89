#!/usr/bin/python3
"""Replaces `sshd`, `ssh` and `scp` on the test machines, by the name under which it is run. It authenticates
nobody: the machines' network is closed."""

import json
import os
import socket
import socketserver
import subprocess
import sys


class Session(socketserver.StreamRequestHandler):
    def handle(self):
        command = json.loads(self.rfile.readline())
        done = subprocess.run(["bash", "-c", command], input=self.rfile.read(), capture_output=True)
        self.wfile.write(bytes([done.returncode]) + done.stdout + done.stderr)


def ssh(destination, command, stdin):
    with socket.create_connection((destination.removeprefix("root@"), 22)) as connection:
        connection.sendall(json.dumps(command).encode() + b"\n" + stdin)
        connection.shutdown(socket.SHUT_WR)
        reply = connection.makefile("rb").read()
    sys.stdout.buffer.write(reply[1:])
    sys.exit(reply[0])


if __name__ == "__main__":
    program = os.path.basename(sys.argv[0])
    if program == "sshd":
        socketserver.TCPServer(("", 22), Session).serve_forever()
    elif program == "ssh":
        destination, *command = sys.argv[sys.argv.index("--") + 1 :]
        ssh(destination, " ".join(command), sys.stdin.buffer.read())
    else:
        destination, folder = sys.argv[-1].split(":")
        archive = subprocess.check_output(["tar", "-c", "-C", *os.path.split(sys.argv[-2])])
        ssh(destination, f"tar -x -C {folder}", archive)
