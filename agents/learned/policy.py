"""The learned policy: decides requests with the networks of a bundle.

Needs neither torch nor stable-baselines3.
"""

from __future__ import annotations

import math

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from drlctl.agents.learned.bundle import Bundle
from drlctl.agents.learned.default_tau import SITE_TAUS, choose_default_taus
from drlctl.agents.learned.network import MASKED_LOGIT, ScoringNetwork
from drlctl.agents.policy import NoDecision
from drlctl.envs.features.encoder import Encoder, Features
from drlctl.envs.features.pruned_encoder import PrunedEncoder
from drlctl.envs.observation_batch import RawState
from drlctl.runtime.messages import Decision, Observation


class BundlePolicy:
    """Takes the candidate with the highest score.

    Not thread-safe, because its encoder reuses its work arrays.
    """

    def __init__(self, bundle: Bundle, name: str = "learned") -> None:
        self.name = name
        self.bundle = bundle
        cost_model = bundle.manifest.cost_model
        self._model = cost_model.model
        self.decisions = cost_model.decisions
        make_encoder = PrunedEncoder if bundle.manifest.is_pruned else Encoder
        self._encoder = make_encoder(cost_model, bundle.manifest.features.candidates)
        self._network = bundle.build_network()
        self._tau_network = bundle.build_tau_network()
        self._taus = cost_model.job.taus if cost_model.job is not None else SITE_TAUS

    def reset(self, seed: int) -> None:
        """Does nothing, because the policy is deterministic."""

    def decide(self, observation: Observation) -> Decision:
        """Take the reachable candidate with the highest score, and the best tau if one is due.

        Raises NoDecision for another model, when no candidate is reachable, and when a score is not
        finite.
        """
        if observation.model != self._model:
            raise NoDecision(
                f"the bundle was trained for model {self._model!r}, request"
                f" {observation.request_id} is for {observation.model!r}"
            )

        raw = RawState.from_observation(observation)
        features = self._encoder.encode(raw)
        logits = self._network.compute_logits(
            features.state[0], features.candidates[0], features.mask[0]
        )
        best = logits.argmax()

        # The sum is finite only if all K scores are, and needs one test in place of K.
        if not math.isfinite(np.add.reduce(logits)):
            raise NoDecision(
                f"the network's scores for request {observation.request_id} are not finite"
            )
        if logits[best] <= MASKED_LOGIT:
            raise NoDecision(f"no candidate is reachable for request {observation.request_id}")

        decision = self.decisions[best]
        job = observation.job
        if job is None or not job.tau_due:
            return decision
        if self._tau_network is not None:
            return replace(decision, tau=int(self._find_best_taus(self._tau_network, features)[0]))
        if not job.overhead_steps:
            return decision
        return replace(decision, tau=int(choose_default_taus(raw, self._taus)[0]))

    def compute_scores(self, observation: Observation) -> NDArray[np.float32]:
        """The scores [K] of all candidates, with MASKED_LOGIT for those that are not allowed."""
        features = self._encoder.encode_one(observation)
        return self._network.compute_logits(
            features.state[0], features.candidates[0], features.mask[0]
        )

    def choose(self, raw: RawState) -> NDArray[np.int64]:
        """The reachable candidates with the highest scores.

        Raises NoDecision if a request has none, or a score is not finite.
        """
        features = self._encoder.encode(raw)
        logits = self._network.compute_logits(features.state, features.candidates, features.mask)
        if not (np.isfinite(logits).all() and (logits.max(axis=1) > MASKED_LOGIT).all()):
            raise NoDecision("a request has no reachable candidate, or a score that is not finite")
        return logits.argmax(axis=1)

    def choose_taus(self, raw: RawState) -> NDArray[np.int64]:
        """The taus with the highest scores, [N].

        The pretrained network chooses them if the bundle has none for tau. Raises NoDecision if a
        score is not finite.
        """
        if self._tau_network is None:
            return choose_default_taus(raw, self._taus)
        return self._find_best_taus(self._tau_network, self._encoder.encode(raw))

    def _find_best_taus(self, network: ScoringNetwork, features: Features) -> NDArray[np.int64]:
        assert features.taus is not None, "a bundle with a network for tau has a job"
        assert features.tau_mask is not None
        logits = network.compute_logits(features.state, features.taus, features.tau_mask)
        if not np.isfinite(logits).all():
            raise NoDecision("a score of the tau network is not finite")
        return np.array(self._taus)[logits.argmax(axis=1)]
