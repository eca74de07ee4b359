"""The video codecs that a policy may choose for a frame, with their predicted sizes."""

from __future__ import annotations

import itertools

from drlctl.runtime.core.packet_sizes import share_start
from drlctl.runtime.core.peers.table import Peer
from drlctl.runtime.core.request import Request
from drlctl.runtime.core.video.sender import forecast
from drlctl.runtime.messages import LinkView
from drlctl.runtime.messages.offers import CodecOffer
from drlctl.runtime.transport.codecs.video import VIDEO_CODECS


def list_offers(
    request: Request, peer: Peer | None, uplink: LinkView, frame_gap_s: float, at_s: float
) -> tuple[CodecOffer, ...]:
    """The codecs that can take a frame to the servers of a route, in fewer bytes than its pixels.

    `frame_gap_s` is that of the observation.
    """
    if request.video is None or peer is None:
        return ()

    left_s = request.due_at_s - at_s - 2 * uplink.delay_s
    sendable_bytes = left_s * uplink.rate_bytes_per_s - uplink.outstanding_bytes
    sustainable_bytes = frame_gap_s * uplink.rate_bytes_per_s
    in_use = request.video.stream.destination
    offers = []
    for (seen, tier), codec in itertools.product(peer.connection.seen_tiers.items(), VIDEO_CODECS):
        found = forecast(request, codec, peer, tier, at_s)
        if found is None:
            continue

        # A change between edge and cloud pays in full, or both would get all packets.
        is_change = in_use is not None and in_use.peer == peer.name and in_use.tier != tier
        num_bytes = share_start(
            found.next_bytes,
            found.usual_bytes,
            0.0 if is_change else sendable_bytes,
            sustainable_bytes,
        )
        if num_bytes < request.input_bytes:
            offers.append(CodecOffer(codec, seen, num_bytes, found.coding_s))
    return tuple(offers)
