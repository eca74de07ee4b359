"""Checks the protocol numbers of two processes, and reports which of them needs an upgrade.

Versions with the same protocol number work together. Within one number, messages only grow, and a
reader skips fields that it does not know. If it meets an unknown kind of message or an unknown
value, it is therefore the older one.

No version may change these two things:

    b"drl" + number                              begins every message
    b"drl" + number + b"!" + software version    the notice, with which a listener answers what it
                                                 cannot read for such a reason

Only messages that cannot be decoded are checked here, so normal requests have no overhead.
"""

from __future__ import annotations

import re

from drlctl.runtime.errors import OtherVersion
from drlctl.runtime.host.software import SOFTWARE_VERSION
from drlctl.runtime.messages import WIRE_VERSION
from drlctl.runtime.storage.newer_data import has_unknown_name

MAGIC = b"drl%d" % WIRE_VERSION
NOTICE = MAGIC + b"!" + SOFTWARE_VERSION.encode()
MAX_DETAIL_CHARS = 120

_BEGINNING = re.compile(rb"drl(?P<number>\d{1,6})(?P<notice>!(?P<software>[\w.+!-]{0,64}))?")


def check_version(header: bytes, error: Exception | None = None) -> None:
    """Raise OtherVersion if a header cannot be decoded because another version sent it.

    `error` is the decoder's exception.
    """
    if (found := _BEGINNING.match(header)) is None:
        return
    number = int(found["number"])
    version = f"version {found['software'].decode()}, " if found["software"] else ""
    if number != WIRE_VERSION:
        raise OtherVersion(
            f"{version}protocol {number} against {WIRE_VERSION}", is_older=number < WIRE_VERSION
        )
    if found["notice"]:
        raise OtherVersion(f"{version}a message to it was not understood", is_older=True)
    if error is not None and has_unknown_name(error):
        raise make_unknown_name_error(error)


def make_unknown_name_error(error: Exception) -> OtherVersion:
    """The error for a message with a name that only a newer version knows."""
    return OtherVersion(
        f"a message from it was not understood: {str(error)[:MAX_DETAIL_CHARS]}", is_older=False
    )
