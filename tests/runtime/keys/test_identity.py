"""Tests of keys: their two forms, signatures, and addresses with keys."""

from __future__ import annotations

import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.keys.identity import (
    OwnKey,
    derive_curve_key,
    generate_seed,
    insert_key,
    is_signed,
    split_address,
)


def test_both_forms_belong_together() -> None:
    """The X25519 key converted from the public key is that of the converted secret key."""
    for _ in range(50):
        own = OwnKey(generate_seed())
        assert X25519PrivateKey.from_private_bytes(
            own.curve_secret
        ).public_key().public_bytes_raw() == derive_curve_key(own.public)


@pytest.mark.parametrize(
    "key",
    [
        "",
        "12",
        "zz" * 32,
        "AB" * 32,
        "00" * 32,
        "01" + "00" * 31,
        "ec" + "ff" * 30 + "7f",
        "\n" + "ab" * 32,
    ],
)
def test_what_is_no_key_is_refused(key: str) -> None:
    """Also the points whose secret keys everybody knows."""
    with pytest.raises(InvalidConfig):
        derive_curve_key(key)


def test_a_signature_holds_for_its_data_and_its_key_only() -> None:
    """A changed byte, another key and garbage are refused."""
    own, other = OwnKey(generate_seed()), OwnKey(generate_seed())
    signature = own.sign(b"data")
    assert is_signed(b"data", signature, own.public)
    assert not is_signed(b"date", signature, own.public)
    assert not is_signed(b"data", signature, other.public)
    assert not is_signed(b"data", "xyz", own.public)
    assert not is_signed(b"data", signature, "xyz")


def test_an_address_carries_the_key_of_its_node() -> None:
    """`insert_key` and `split_address` are inverse."""
    key = OwnKey(generate_seed()).public
    for address in ("tcp://127.0.0.1:7000", "tcp://[::1]:*", "tcp://edge.example:1"):
        assert split_address(insert_key(address, key)) == (address, key)
        assert split_address(address) == (address, "")
    assert split_address("ipc:///tmp/a@b") == ("ipc:///tmp/a@b", "")
