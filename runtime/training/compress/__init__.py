"""Compressors of updates between training nodes, by name. Numpy only."""

from __future__ import annotations

from drlctl.runtime.errors import InvalidConfig, describe_unknown_name
from drlctl.runtime.training.compress.dgc import DeepGradientCompression
from drlctl.runtime.training.compress.interface import ErrorFeedback, UpdateCompressor
from drlctl.runtime.training.compress.quantisers import Qsgd, Sign, Uncompressed
from drlctl.runtime.training.compress.sparse import LargestK, RandomK

COMPRESSORS: dict[str, UpdateCompressor] = {
    "dgc": DeepGradientCompression(),
    "dgc+qsgd8": DeepGradientCompression(values=Qsgd(8)),
    "identity": UpdateCompressor(Uncompressed()),
    "qsgd2": UpdateCompressor(Qsgd(2, bucket_elements=64)),
    "qsgd4": UpdateCompressor(Qsgd(4)),
    "qsgd8": UpdateCompressor(Qsgd(8)),
    "randomk1": UpdateCompressor(RandomK(0.01)),
    "randomk10": UpdateCompressor(RandomK(0.10)),
    "sign+ef": ErrorFeedback(Sign()),
    "topk1+ef": ErrorFeedback(LargestK(0.01)),
    "topk1+qsgd4+ef": ErrorFeedback(LargestK(0.01, Qsgd(4, bucket_elements=64))),
    "topk1+sign+ef": ErrorFeedback(LargestK(0.01, Sign())),
    "topk10+ef": ErrorFeedback(LargestK(0.10)),
    "topk10+qsgd4+ef": ErrorFeedback(LargestK(0.10, Qsgd(4, bucket_elements=64))),
    "topk2+qsgd4+ef": ErrorFeedback(LargestK(0.02, Qsgd(4, bucket_elements=64))),
    "topk3+sign+ef": ErrorFeedback(LargestK(0.03, Sign())),
}
"""Name -> compressor.

The number is bits after qsgd, and the density in percent after topk and randomk. `+ef` means error
feedback.

`topk+sign+ef` is sparse ternary compression. The largest values are similar enough to share one
magnitude, and the bits saved pay for more values. Source: Sattler, Wiedemann, Mueller, Samek, IEEE
TNNLS 31(9), 2020 (arXiv:1903.02891), algorithm 1. Buckets are smaller where there are few levels or
all values are large, because the error grows with the bucket.
"""


def find_compressor(name: str, num_rounds: int) -> UpdateCompressor:
    """The compressor of that name, for a job of `num_rounds` rounds.

    Raises InvalidConfig, which lists the names.
    """
    compressor = COMPRESSORS.get(name)
    if compressor is None:
        raise InvalidConfig(describe_unknown_name("compressor", name, COMPRESSORS))
    return compressor.for_rounds(num_rounds)
