"""A command that is typed carelessly loses no data and gives no wrong answer."""

import sys
import tracemalloc

import pytest

from clientctl import main
from clientctl.cli.keys import txn, txn_parser

KEYS = ("a", "m", "z")


def filled(clientctl, keys=KEYS):
    for key in keys:
        assert clientctl("put", key, "kept")[0] == 0
    return clientctl("get", "", "--prefix")


@pytest.mark.parametrize(
    ("arguments", "stdin", "advice"),
    [
        (["put", "a"], b"", "put KEY ''"),
        (["put", "a", "--ttl=5"], b"", "put KEY ''"),
        (["del", "a", "z"], b"", "add --range"),
        (["del", "a", "z", "--prev-kv"], b"", "add --range"),
        (["del", "a", "z", "--range=false"], b"", "add --range"),
        (["txn"], b"\ndel a z\n\n\n", "add --range"),
    ],
)
def test_what_would_lose_data_is_refused_with_the_way_to_mean_it(clientctl, arguments, stdin, advice):
    before = filled(clientctl)
    assert clientctl(*arguments, stdin=stdin) == (2, b"")
    assert advice in clientctl.stderr
    assert clientctl("get", "", "--prefix") == before


@pytest.mark.parametrize(
    ("arguments", "stdin"),
    [
        (["del", "--range", "a", "z"], b""),
        (["txn"], b"\ndel --range a z\n\n\n"),
        (["etcdctl", "del", "a", "z"], b""),
        (["etcdctl", "txn"], b"\ndel a z\n\n\n"),
    ],
)
def test_a_range_is_deleted_on_request_and_under_the_name_etcdctl(clientctl, arguments, stdin):
    filled(clientctl)
    assert clientctl(*arguments, stdin=stdin)[0] == 0
    assert clientctl("get", "", "--prefix") == (0, b"z\nkept\n")


@pytest.mark.parametrize("space", ["\u00a0", "\u3000", "\u202f", "\u2028", "\x85", "\x1f", "\v"])
def test_only_ascii_spaces_separate_words(clientctl, space):
    before = filled(clientctl)
    assert clientctl("txn", stdin=f"\nput a{space}z 10{space}kg\n\n\n".encode())[0] == 0
    assert clientctl("get", f"a{space}z", "--print-value-only") == (0, f"10{space}kg\n".encode())
    assert clientctl("etcdctl", "txn", stdin=f"\ndel a{space}z\n\n\n".encode())[0] == 0
    assert clientctl("get", "", "--prefix") == before


@pytest.mark.parametrize(
    ("arguments", "stdin", "is_fast"),
    [
        (["del", "a", "--prev-kv"], b"", False),
        (["put", "a", "v", "--prev-kv"], b"", False),
        (["txn"], b"\nput a v\nget m\n\n\n", False),
        (["txn"], b"\nput a v\n\ndel m --prev-kv\n\n", False),
        (["txn"], b"\nput a v\n\ndel m\n\n", True),
    ],
)
def test_a_reply_with_values_is_not_left_to_the_fast_start(clientctl, monkeypatch, arguments, stdin, is_fast):
    tried = []

    def refuse(*arguments):
        tried.append(arguments)
        raise ConnectionRefusedError

    monkeypatch.setattr("clientctl.cli.fast_start.connection.dial", refuse)
    assert clientctl(*arguments, stdin=stdin)[0] == 0
    assert bool(tried) == is_fast


@pytest.mark.parametrize("piece", ["x", "\\n"])
@pytest.mark.parametrize(
    ("parse", "line"),
    [(txn_parser.split_words, 'put k "%s"'), (txn_parser.parse_comparison, 'value("k") = "%s"')],
)
def test_a_quoted_value_takes_memory_in_proportion(parse, line, piece):
    line %= piece * 50_000
    tracemalloc.start()
    try:
        parse(line)
        assert tracemalloc.get_traced_memory()[1] < 8 * len(line)
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    ("script", "complaint"),
    [
        (b"\n" + b"get k\n" * 10_001, "more than 10,000 lines"),
        (b"\n" + b"put k %b\n" % (b"v" * 40_000) * 3, "the input is longer than 100000 bytes"),
        (b"\nput k" + b" v" * 1000 + b"\n\n\n", "more than 1,000 words"),
        (b'\nput k "' + b"v" * 50_000 + b"\n\n\n", "unbalanced quotes"),
    ],
    ids=range(4),
)
def test_an_oversized_script_gets_a_short_refusal(clientctl, monkeypatch, script, complaint):
    monkeypatch.setattr(txn, "TXN_SCRIPT_BYTES_MAX", 100_000)
    assert clientctl("txn", stdin=script) == (2, b"")
    assert complaint in clientctl.stderr
    assert len(clientctl.stderr) < 500


@pytest.mark.parametrize("error", [MemoryError, ZeroDivisionError])
def test_a_crash_does_not_pass_for_a_false_condition(monkeypatch, capsys, error):
    def crash(arguments):
        raise error

    monkeypatch.setattr(sys, "argv", ["clientctl", "txn"])
    monkeypatch.setattr(main, "run", crash)
    for name in ("replace_standard_streams", "log_stacks_on_crash"):
        monkeypatch.setattr(main, name, lambda: None)
    with pytest.raises(SystemExit, match=r"^4$"):
        main.main()
    assert capsys.readouterr().err.endswith("the outcome is unknown\n")
