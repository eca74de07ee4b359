"""Tests of the address at which an edge looks for its cloud."""

from __future__ import annotations

from itertools import groupby

import pytest

from drlctl.runtime.core.peers.cloud_choice import CloudChoice


def test_each_address_that_fails_gets_a_second_more_up_to_a_limit() -> None:
    choice, addresses = CloudChoice(), ("a", "b", "c")
    chosen = "".join(choice.choose(addresses, at_s, works=False) for at_s in range(10, 150))
    assert [len(list(run)) for _, run in groupby(chosen)] == [*range(3, 16), 15, 8]
    assert chosen.startswith("aaabbbbccccca")
    assert choice.choose(addresses, 200, works=True) == "c"
    assert [choice.choose(addresses, at_s, works=False) for at_s in (202, 203)] == ["c", "a"]


@pytest.mark.parametrize(("addresses", "chosen"), [("ab", "b"), ("cb", "c"), ("ac", "a"), ("", "")])
def test_a_working_address_is_left_if_it_is_withdrawn_or_another_is_preferred(
    addresses: str, chosen: str
) -> None:
    choice = CloudChoice()
    assert [choice.choose(("a", "b"), at_s, works=False) for at_s in (0, 3)] == ["a", "b"]
    assert choice.choose(tuple(addresses), 4, works=True) == chosen
