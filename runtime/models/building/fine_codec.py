"""The test of whether a model gets WebP beside JPEG of the same quality.

On photographs, WebP sends 30 % fewer bytes, and changes about as many predictions. But its encoder
takes four times as long, and networks differ in which of the two they tolerate better.
"""

from __future__ import annotations

import math
import timeit
from collections.abc import Mapping
from functools import partial

from drlctl.runtime.artifacts.losses import FINE_JPEG, FINE_WEBP, Evidence
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.inference.deviation import Tensors
from drlctl.runtime.transport.codecs.payload import pack

MAX_ENCODING_SHARE = 0.25
"""The most time that WebP may take, relative to the full model.

In more time, a device computes a lower resolution and sends nothing.
"""


def is_webp_better(manifest: Manifest, evidence: Mapping[str, Evidence], image: Tensors) -> bool:
    """Whether WebP is smaller than JPEG, cheap enough, and agrees as often within the noise."""
    jpeg, webp = evidence[FINE_JPEG], evidence[FINE_WEBP]
    variance = sum(
        each.agreement * (1 - each.agreement) / max(1, each.num_examples) for each in (jpeg, webp)
    )
    agrees = webp.agreement >= jpeg.agreement - math.sqrt(variance)
    is_smaller = webp.saved_traffic > jpeg.saved_traffic

    encoding_s = min(timeit.repeat(partial(pack, image, FINE_WEBP), number=1))
    is_cheap = encoding_s <= MAX_ENCODING_SHARE * manifest.full_reference_s
    return agrees and is_smaller and is_cheap
