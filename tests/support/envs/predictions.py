"""A predictor for a hand-made profile."""

from __future__ import annotations

from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.predictor import Predictor
from drlctl.runtime.messages import Decision, Observation
from tests.support.envs.profiles import make_fixed_scenario, make_profile

COST_MODEL = build_cost_model(make_profile(), make_fixed_scenario())
PREDICTOR = Predictor(COST_MODEL)


def predicted(
    p: int, q: int, observation: Observation, exit: int = 2, variant: str = "fp32"
) -> dict[str, float]:
    """One decision's prediction, by field name."""
    index = COST_MODEL.find(Decision(model="digits-cnn", variant=variant, cuts=(p, q), exit=exit))
    prediction = PREDICTOR.predict_one(observation)
    return {name: float(getattr(prediction, name)[index]) for name in prediction.__struct_fields__}
