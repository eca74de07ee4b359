"""Device-only, edge-only and cloud-only: one tier runs the full fp32 model on the raw input.

They stand for serving without drlctl, so their decisions are pinned and get no failover.
"""

from __future__ import annotations

from msgspec.structs import replace

from drlctl.agents.heuristics.selection import Static, is_plain, list_accurate_formats, select
from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.predictor import Predictor
from drlctl.runtime.messages import Decision, Observation, Pin, Tier
from drlctl.runtime.transport.codecs.compact import COMPACT

NEGLIGIBLE_SHARE = 0.01
"""A delay below this share of the deadline does not outweigh the bytes that `compact` saves."""


class OneServer(Static):
    """Sends the plain input, or else its `compact` form if that is offered and about as fast.

    `forms` has these two decisions, in that order.
    """

    def __init__(self, name: str, forms: CostModel) -> None:
        plain, self._compact = (replace(each, pin=Pin()) for each in forms.decisions)
        super().__init__(name, plain)
        self._predictor = Predictor(forms)

    def decide(self, observation: Observation) -> Decision:
        """The decision for one request."""
        if not observation.offers:
            return self.decision
        predicted = self._predictor.predict_one(observation)
        plain_s, compact_s = predicted.latency_s
        is_as_fast = compact_s <= plain_s + NEGLIGIBLE_SHARE * observation.deadline_s
        return self._compact if predicted.allowed[1] and is_as_fast else self.decision


def make_one_tier(cost_model: CostModel, tier: Tier) -> Static:
    """The policy `<tier>-only`.

    It sends an image in the fastest accurate format. Raises InvalidDecision if the tier cannot run
    it.
    """
    name = f"{tier}-only"
    last = len(cost_model.exit_ends) - 1
    end = cost_model.exit_ends[last]
    cuts = {"device": (end, end), "edge": (0, end), "cloud": (0, 0)}[tier]

    def is_full_model_on_tier(decision: Decision, _end: int) -> bool:
        return is_plain(decision) and decision.exit == last and decision.cuts == cuts

    plain = select(cost_model, is_full_model_on_tier, name)[0]
    formats = cost_model.restrict(list_accurate_formats(cost_model, plain))
    sending_s = formats.mean("uplink_bytes") / formats.uplink.rate_bytes_per_s
    fastest = int((formats.mean("device_s") + sending_s).argmin())
    compact = replace(plain, codec=COMPACT)
    if formats.decisions[fastest] == plain and compact in cost_model:
        return OneServer(name, cost_model.restrict([plain, compact]))
    return Static(name, replace(formats.decisions[fastest], pin=Pin()))
