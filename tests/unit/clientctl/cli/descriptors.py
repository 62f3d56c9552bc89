"""Pairs of descriptors to use like those of `os.pipe`."""

import pty
import socket
import tty


def socket_pair():
    return [end.detach() for end in socket.socketpair()]


def terminal():
    ends = pty.openpty()
    tty.setraw(ends[1])
    return ends
