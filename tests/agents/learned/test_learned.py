"""Tests of the learned policy that a bundle deploys."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import msgspec
import numpy as np
import pytest
import torch

from drlctl.agents.learned.bundle import load_bundle, save_bundle
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.agents.policy import NoDecision
from drlctl.agents.training.scoring import CandidateScorer
from drlctl.envs.features.encoder import Encoder
from drlctl.envs.observation_batch import RawState
from tests.support.envs.profiles import make_observation
from tests.support.policies.random_bundles import cost_models, make_bundle, record_observations

NUM_RECORDED = 2000


@pytest.mark.slow
def test_deployed_and_trained_network_decide_alike_on_recorded_observations() -> None:
    """On 2,000 observations, the numpy and torch networks choose the same candidate, except when
    two scores are equal up to rounding.
    """
    bundle = make_bundle(seed=5)
    scorer = CandidateScorer(bundle.manifest.network)
    scorer.load(bundle.arrays)
    policy = BundlePolicy(bundle)
    _, cost_model = cost_models()
    observations = record_observations(NUM_RECORDED)
    features = Encoder(cost_model).encode(RawState.from_observations(observations))
    tensors = {
        name: torch.as_tensor(array.astype(np.float32))
        for name, array in features.as_dict().items()
    }
    with torch.no_grad():
        scores = scorer(tensors).numpy()

    expected = scores.argmax(axis=1)
    decided = np.array(
        [cost_model.find(policy.decide(observation)) for observation in observations]
    )
    rows = np.flatnonzero(decided != expected)
    gaps = scores[rows, expected[rows]] - scores[rows, decided[rows]]
    assert len(rows) <= NUM_RECORDED // 1000
    assert (gaps <= 1e-4 * np.abs(scores[rows]).max(axis=1, initial=1.0)).all()
    assert len(set(decided.tolist())) > 3, "the comparison would be trivial"


@pytest.mark.slow
def test_deciding_imports_neither_torch_nor_stable_baselines3(tmp_path: Path) -> None:
    """Loading a bundle and deciding imports neither torch nor stable-baselines3."""
    save_bundle(make_bundle(), tmp_path / "bundle")
    (tmp_path / "observation.json").write_bytes(msgspec.json.encode(make_observation()))
    code = f"""
import sys, msgspec
from pathlib import Path
from drlctl.agents.learned.bundle import load_bundle
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.agents.heuristics import HEURISTICS
from drlctl.runtime.messages import Observation
data = Path({str(tmp_path / "observation.json")!r}).read_bytes()
observation = msgspec.json.decode(data, type=Observation)
BundlePolicy(load_bundle(Path({str(tmp_path / "bundle")!r}))).decide(observation)
unwanted = ("torch", "stable_baselines3", "pickle")
print(sorted(name for name in sys.modules if name.split(".")[0] in unwanted))
"""
    root = Path(__file__).resolve().parents[3]
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, cwd=root, check=False
    )
    assert done.returncode == 0, done.stderr
    assert "torch" not in done.stdout
    assert "stable_baselines3" not in done.stdout


def test_another_model_gets_no_decision() -> None:
    """An observation of another model raises NoDecision."""
    with pytest.raises(NoDecision, match="model"):
        BundlePolicy(make_bundle()).decide(make_observation(model="another"))


@pytest.mark.parametrize(
    ("name", "value"), [("output_weight", np.nan), ("hidden_bias", np.nan), ("output_bias", np.nan)]
)
def test_weights_that_are_not_finite_get_no_decision(name: str, value: float) -> None:
    """A network with NaN weights raises NoDecision."""
    bundle = make_bundle()
    bundle.arrays[name][...] = value
    with pytest.raises(NoDecision, match="finite"), np.errstate(all="ignore"):
        BundlePolicy(bundle).decide(make_observation(edge__backlog_s=0.1))


@pytest.mark.slow
def test_a_saved_policy_decides_as_before(tmp_path: Path) -> None:
    """Saving and loading a bundle changes no decision."""
    bundle = make_bundle(seed=2)
    save_bundle(bundle, tmp_path / "bundle")
    before, after = BundlePolicy(bundle), BundlePolicy(load_bundle(tmp_path / "bundle"))
    for observation in record_observations(300):
        assert before.decide(observation) == after.decide(observation)
