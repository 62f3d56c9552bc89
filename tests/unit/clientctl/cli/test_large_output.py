"""Printing a reply takes time in proportion to its size."""

import time
import timeit

import pytest

from clientctl.cli.keys import watch
from clientctl.cli.output import formats
from clientctl.cli.output.ranges import range_output
from clientctl.cli.settings import Settings
from raftd.shared.pb.kv_pb2 import Event, KeyValue
from raftd.shared.pb.rpc_pb2 import RangeResponse, WatchResponse

PAIR = KeyValue(key=b"key", value=b"x" * 500)


def print_events(settings, count):
    watch._show_response(settings, WatchResponse(events=[Event(kv=PAIR, prev_kv=PAIR)] * count))


def print_range(settings, count):
    range_output(settings, values_only=False, count_only=False).page(RangeResponse(kvs=[PAIR] * count))


@pytest.mark.slow
@pytest.mark.parametrize("show", [print_events, print_range])
@pytest.mark.parametrize("write_out", ["simple", "json", "fields"])
def test_one_large_reply_costs_about_as_much_as_many_small_ones(monkeypatch, show, write_out):
    monkeypatch.setattr(formats, "write", len)
    monkeypatch.setattr(watch, "write", len)
    settings = Settings(write_out=write_out)

    def cpu_s(replies, count):
        return timeit.timeit(lambda: show(settings, count), timer=time.thread_time, number=replies)

    assert any(cpu_s(1, 4000) < 10 * cpu_s(200, 20) for _ in range(3))
