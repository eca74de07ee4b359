"""Addresses as they are shown to people."""

import pytest

from drlctl.runtime.transport.addresses import replace_wildcard


@pytest.mark.parametrize(
    ("url", "public_host", "shown"),
    [
        ("https://0.0.0.0:7103", "192.0.2.2", "https://192.0.2.2:7103"),
        ("https://[::]:7103", "2001:db8::1", "https://[2001:db8::1]:7103"),
        ("http://127.0.0.1:8000", "192.0.2.2", "http://127.0.0.1:8000"),
        ("https://[::1]:7103", "192.0.2.2", "https://[::1]:7103"),
    ],
)
def test_a_page_on_all_interfaces_is_shown_under_the_public_host(
    url: str, public_host: str, shown: str
) -> None:
    assert replace_wildcard(url, public_host) == shown
