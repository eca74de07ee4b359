"""The predicted sizes of a video's next messages. The compiled simulator shares these functions.

A chain's *usual* message has the packets of one request. Its *next* one may be far larger, because
it begins with a key frame, or has to catch up with frames that went elsewhere.
"""

from __future__ import annotations

import math

# The tuning constants are judgements, and do not come from measurements, unless they say so.
IDLE_S = 20.0
"""A chain or an estimate that has not been used for this long is given up."""
SMOOTHING = 0.2
"""The weight of the latest packet in a stream's usual size."""
SHARING_FRAMES = 10
"""The number of frames among which a policy sees the bytes of a key frame divided."""
USABLE_SHARE = 0.8
"""The share of the time left, and of the link's rate, that a stream may plan with."""
KEY_BYTES_PER_PIXEL = 0.045
KEY_FACTOR = 5.0
"""The first guesses: a key frame's size at QP 30, and its ratio to another frame's.

Source: six clips at 640 x 384 pixels.
"""
HALVING_QP = 5.5
"""The step of the quantiser that halves a packet. Source: the same clips, from QP 24 to 36."""


def scale_to_quantiser(qp: int) -> float:
    """The size of a packet with this quantiser, relative to that with QP 30."""
    return float(2.0 ** ((30 - qp) / HALVING_QP))


def scale_to_gap(num_frames: int) -> float:
    """The size of a packet whose previous one is this many requests ago, relative to the usual."""
    return math.sqrt(max(1, num_frames))


def estimate_encoded_bytes(key_bytes: float, frame_bytes: float, qp: int, gap: int) -> float:
    """The size of a packet of H.264, from the usual ones at QP 30.

    `gap` counts the requests since the chain's previous packet, and is 0 for a key frame.
    """
    usual_bytes = min(key_bytes, frame_bytes * scale_to_gap(gap)) if gap else key_bytes
    return usual_bytes * scale_to_quantiser(qp)


def smooth(usual: float, latest: float) -> float:
    """The moving average after one more value."""
    return usual + SMOOTHING * (latest - usual)


def share_start(
    next_bytes: float, usual_bytes: float, sendable_bytes: float, sustainable_bytes: float
) -> float:
    """The bytes that a policy sees for a chain's next message.

    A policy weighs one request, and would never pay for a key frame from which only later ones
    profit. So it sees a share of it, if the message can be on time and the link can keep up with
    the chain. If the link cannot, a small message does not hide that.

    Args:
        next_bytes: The size of the message.
        usual_bytes: The size of later ones.
        sendable_bytes: What the link can still send in the request's time.
        sustainable_bytes: What it can send for each request, at their present rate.
    """
    if usual_bytes > USABLE_SHARE * sustainable_bytes:
        return max(next_bytes, usual_bytes)
    if usual_bytes < next_bytes <= USABLE_SHARE * sendable_bytes:
        return usual_bytes + (next_bytes - usual_bytes) / SHARING_FRAMES
    return next_bytes
