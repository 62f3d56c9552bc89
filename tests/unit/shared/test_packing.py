"""Plain values by msgpack, on many threads."""

from threading import Thread

from raftd.shared.encoding.msgpack_packer import pack, packer, unpack


def test_each_thread_has_a_packer_of_its_own():
    packers = []
    threads = [Thread(target=lambda: packers.append(packer())) for _ in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len({id(each.__self__) for each in [*packers, packer()]}) == 4
    assert packer() == packer()


def test_tuples_stay_tuples():
    value = (None, 1, b"bytes", "text", (2, ()))
    assert unpack(pack(value)) == value
