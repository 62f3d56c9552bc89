"""Tests of `Numbering`."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftd.shared.session.session import Numbering


def test_first_outstanding_waits_for_the_lowest() -> None:
    numbering = Numbering[str]()
    assert list(numbering.take("abc")) == [1, 2, 3]
    assert numbering.settle([2]) == ["b"]
    assert (numbering.first_outstanding, len(numbering)) == (1, 3)
    assert numbering.settle([1]) == ["a"]
    assert (numbering.first_outstanding, len(numbering)) == (3, 1)
    numbering.settle([3])
    assert (numbering.first_outstanding, len(numbering)) == (4, 0)


@pytest.mark.parametrize("number", [0, 1, 3])
def test_numbers_that_are_not_outstanding_cannot_be_settled(number: int) -> None:
    numbering = Numbering[str]()
    numbering.take("ab")
    numbering.settle([1])
    with pytest.raises(KeyError):
        numbering.settle([number])


@given(st.lists(st.integers(0, 5)))
def test_first_outstanding_is_the_lowest_unsettled_number(choices: list[int]) -> None:
    numbering, out, highest = Numbering[None](), set[int](), 0
    for choice in choices:
        if choice == 0 or not out:
            (highest,) = numbering.take([None])
            out.add(highest)
        else:
            number = sorted(out)[choice % len(out)]
            out.remove(number)
            numbering.settle([number])
        assert numbering.first_outstanding == min(out, default=highest + 1)
