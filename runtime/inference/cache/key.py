"""Cache keys: everything that determines a prediction besides the input.

The result cache (results.py) stores a prediction under a `Question` and the fingerprint of the
input. `make_question` derives the question from a request's decision, which says how the model runs
and where it is cut between machines. Cut k is the boundary after k stages of the network. A server
gets the tensors of such a cut as its input, and `stage` is that k.

The cuts change the prediction only if a lossy codec encodes the tensors there. So decisions that
differ only in lossless cuts share answers.
"""

from __future__ import annotations

import msgspec

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.messages import Decision
from drlctl.runtime.messages.common import OmittedOutputs, WantsObjects
from drlctl.runtime.transport.codecs import is_lossless
from drlctl.runtime.transport.codecs.payload import IDENTITY


class Question(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that determines a prediction besides the input. Tenants do not share answers."""

    tenant: str
    model: str
    version: str
    """The model's version, the hash in `Manifest.version`."""
    variant: str
    exit: int
    stage: int = 0
    """Cut of the input tensors; 0 is the raw input."""
    early_exit: bool = False
    """Whether earlier exits may answer. The version includes their thresholds."""
    codec: str = IDENTITY
    """Lossy codec through which tensors pass after this cut; else identity."""
    lossy_cuts: tuple[int, ...] = ()
    """The cuts at which tensors pass through the lossy codec."""
    wants_objects: WantsObjects = False
    """Whether the request wants a detector's objects in place of its tensors.

    `all` keeps the duplicates.
    """
    omitted: OmittedOutputs = ()
    wants_map: bool = False

    @property
    def num_bytes(self) -> int:
        """Size of its text fields."""
        return sum(
            len(text.encode())
            for text in (self.tenant, self.model, self.version, self.variant, self.codec)
        )


def make_question(
    manifest: Manifest,
    decision: Decision,
    *,
    tenant: str,
    stage: int = 0,
    wants_objects: WantsObjects = False,
    wants_map: bool = False,
    omitted: OmittedOutputs = (),
) -> Question:
    """The question for the tensors of cut `stage` under a decision."""
    lossy_cuts = find_lossy_cuts(decision, manifest.end(decision), stage)
    return Question(
        tenant=tenant,
        model=manifest.model,
        version=manifest.version,
        variant=decision.variant,
        exit=decision.exit,
        stage=stage,
        early_exit=decision.early_exit,
        codec=decision.codec if lossy_cuts else IDENTITY,
        lossy_cuts=lossy_cuts,
        wants_objects=wants_objects,
        wants_map=wants_map,
        omitted=omitted,
    )


def find_lossy_cuts(decision: Decision, end: int, stage: int = 0) -> tuple[int, ...]:
    """Cuts from `stage` on at which the decision's codec loses information.

    `end`: the number of stages before its exit.

    At stage 0 this includes cut 0, because the raw input is not encoded yet. At later stages the
    tensors of the cut itself have already passed through the codec.
    """
    if is_lossless(decision.codec):
        return ()
    return tuple(
        sorted({cut for cut in decision.cuts if (stage < cut or cut == stage == 0) and cut < end})
    )
