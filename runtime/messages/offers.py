"""The codecs that an observation offers, because their sizes depend on the request."""

from __future__ import annotations

import msgspec

from drlctl.runtime.messages.common import Name, NotNegative, Tier


class CodecOffer(msgspec.Struct, frozen=True, array_like=True):
    """A codec with which a request's input can go to one server now."""

    codec: Name
    tier: Tier
    num_bytes: NotNegative
    """The size of the message. The frames that profit from a key frame share its bytes."""
    coding_s: NotNegative = 0.0
    """The time for encoding and decoding, apart from `worker_s`."""
    worker_s: NotNegative = 0.0
    """The time for which the encoding occupies a worker of the device.

    It does not include the decoding of an image file.
    """
