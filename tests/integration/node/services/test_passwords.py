"""Password checks are fair: no host, name or connection holds up the others for long."""

import pytest
import trio

from raftd.services.auth import passwords
from raftd.services.auth.passwords import CHECK_S, Caller, Passwords


@pytest.fixture
def checked(monkeypatch):
    """The passwords that bcrypt was asked about. Here a hash is its password, and a check takes `CHECK_S`."""
    asked = []

    async def slowly(function, password, hashed, limiter):
        async with limiter:
            asked.append(password)
            await trio.sleep(CHECK_S)
            return password == hashed

    monkeypatch.setattr(passwords.trio.to_thread, "run_sync", slowly)
    return asked


async def test_many_right_sign_ins_on_one_connection_cost_one_check(autojump_clock, checked):
    checker, results = Passwords(), []

    async def sign_in():
        results.append(await checker.check(Caller("host", "1"), "ann", "pw", b"pw"))

    async with trio.open_nursery() as nursery:
        for _ in range(100):
            nursery.start_soon(sign_in)
    assert results == [True] * 100
    assert checked == [b"pw"]
    assert not await checker.check(Caller("host", "1"), "ann", "other", b"pw")
    assert not await checker.check(Caller("host", "1"), "ann", "pw", b"changed")


@pytest.mark.parametrize(
    ("host", "names"),
    [
        ("bad", ["ann"]),
        ("other", ["ann"]),
        ("other", [f"user {it}" for it in range(60)]),
        ("other", ["root"]),
    ],
)
async def test_wrong_passwords_delay_another_sign_in_by_one_check(autojump_clock, checked, host, names):
    checker = Passwords()
    async with trio.open_nursery() as nursery:
        for number in range(60):
            nursery.start_soon(
                checker.check, Caller("bad", str(number)), names[number % len(names)], "old", b"pw"
            )
        await trio.sleep(CHECK_S / 2)
        began = trio.current_time()
        assert await checker.check(Caller(host, "own"), "root", "of root", b"of root")
        assert trio.current_time() - began <= 2 * CHECK_S


async def test_hanging_up_on_a_cache_miss_does_not_speed_up_guessing(autojump_clock, checked):
    checker = Passwords()
    await checker.check(Caller("good", "1"), "ann", "pw", b"pw")
    began = trio.current_time()
    for guess in range(10):
        with trio.move_on_after(CHECK_S / 100):
            await checker.check(Caller("bad", str(guess)), "ann", str(guess), b"pw")
    assert trio.current_time() - began == pytest.approx(10 * CHECK_S)
