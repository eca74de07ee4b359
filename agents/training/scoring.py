"""Policies for stable-baselines3 that score candidate decisions with one small shared network.

`agents/learned/network.py` describes the function, and computes it in numpy. Its inputs are
physical features of a candidate, such as times and probabilities, so the number of candidates may
differ between models.

The values of a training job's tau (local steps per round) are scored in the same way, by a policy
of their own.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, cast

import msgspec
import numpy as np
import torch
from gymnasium import spaces
from stable_baselines3.common.policies import ActorCriticPolicy
from stable_baselines3.common.torch_layers import BaseFeaturesExtractor, MlpExtractor
from stable_baselines3.common.type_aliases import PyTorchObs, Schedule
from stable_baselines3.dqn.policies import DQNPolicy, QNetwork
from torch import Tensor, nn

from drlctl.agents.learned.network import MASKED_LOGIT, MAX_LOG_PRICE, ZOOM, Float32, NetworkShape
from drlctl.agents.training.configs import NetworkConfig

ObsTensors = dict[str, Tensor]
"""{"state": [N, S], "candidates": [N, K, F], "mask": [N, K]}; float32.

N observations have K candidates, with S and F features.
"""
FIRST_LOG_PRICE = -1.0
"""With such low prices, an untrained policy tries all allowed candidates."""
LEAST_DEVIATION = 0.05
"""Added to a feature's standard deviation, so that noise in a nearly constant one stays small."""


class ScoringConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Hyperparameters of a candidate-scoring policy."""

    network: NetworkConfig
    score_unit: float = 1.0
    """For DQN: the Q-value that a score of 1 stands for."""

    def shape(self, space: spaces.Dict) -> NetworkShape:
        """The scorer's sizes for a space {"state": [S], "candidates": [K, F], "mask": [K]}."""
        return NetworkShape(
            state_size=cast(tuple[int, ...], space["state"].shape)[0],
            candidate_size=cast(tuple[int, ...], space["candidates"].shape)[1],
            hidden_size=self.network.hidden_size,
            activation=self.network.activation,
        )


class Standardiser(nn.Module):
    """Gives features mean 0 and a standard deviation near 1. It changes nothing before `fit`."""

    mean: Tensor
    gain: Tensor

    def __init__(self, size: int) -> None:
        super().__init__()
        self.register_buffer("mean", torch.zeros(size))
        self.register_buffer("gain", torch.ones(size))

    def fit(self, samples: Tensor) -> None:
        """Take the mean and the gain from `samples` [n, size].

        A constant feature is not enlarged, because it may vary on real nodes.
        """
        deviation = samples.std(dim=0)
        self.mean = samples.mean(dim=0)
        self.gain = torch.where(deviation > 1e-4, 1 / (deviation + LEAST_DEVIATION), 1.0)

    def forward(self, features: Tensor) -> Tensor:
        """The standardised features."""
        return (features - self.mean) * self.gain


def compress(features: Tensor) -> Tensor:
    """asinh(ZOOM * features), written out because torch's own is several times slower."""
    zoomed = ZOOM * features.abs()
    return (zoomed + (zoomed * zoomed + 1).sqrt_()).log_().copysign_(features)


def standardise(policy: nn.Module, samples: ObsTensors) -> None:
    """Fit the inputs of all networks of an untrained policy to typical observations."""
    candidates = compress(samples["candidates"][samples["mask"] != 0])
    for module in policy.modules():
        if isinstance(module, CandidateScorer | StateValue):
            module.of_state.fit(samples["state"])
            module.of_candidate.fit(candidates)


class CandidateScorer(nn.Module):
    """Scores of all candidates, [N, K]; MASKED_LOGIT for those that are not allowed."""

    def __init__(self, shape: NetworkShape) -> None:
        super().__init__()
        self.shape = shape
        self.of_state = Standardiser(shape.state_size)
        self.of_candidate = Standardiser(shape.candidate_size)
        self.from_state = nn.Linear(shape.state_size, shape.hidden_size)
        self.from_candidate = nn.Linear(shape.candidate_size, shape.hidden_size, bias=False)
        self.hidden = nn.Linear(shape.hidden_size, shape.hidden_size)
        self.output = nn.Linear(shape.hidden_size, shape.candidate_size)
        self._activate = torch.tanh_ if shape.activation == "tanh" else torch.relu_
        self._initialise()

    def _initialise(self) -> None:
        # The first layer is one Linear over (state, candidate), stored as two.
        joined = torch.empty(
            self.shape.hidden_size, self.shape.state_size + self.shape.candidate_size
        )
        nn.init.orthogonal_(joined, gain=0.7)
        with torch.no_grad():
            self.from_state.weight.copy_(joined[:, : self.shape.state_size])
            self.from_candidate.weight.copy_(joined[:, self.shape.state_size :])

        nn.init.zeros_(self.from_state.bias)
        nn.init.orthogonal_(self.hidden.weight, gain=0.7)
        nn.init.zeros_(self.hidden.bias)
        nn.init.orthogonal_(self.output.weight, gain=0.5)
        nn.init.constant_(self.output.bias, FIRST_LOG_PRICE)

    def forward(self, obs: ObsTensors) -> Tensor:
        """Scores [N, K]. Only the allowed candidates are computed."""
        # [A] each: observation and index of the A allowed candidates.
        rows, columns = obs["mask"].nonzero(as_tuple=True)
        candidates = obs["candidates"][rows, columns]  # [A, F]
        state_weight, candidate_weight, bias = self._fold_first_layer()

        # [N, hidden]; computed once for all candidates of a state.
        of_states = torch.addmm(bias, obs["state"], state_weight.T)
        first = self._activate(
            torch.addmm(of_states.index_select(0, rows), compress(candidates), candidate_weight.T)
        )
        second = self._activate(self.hidden(first))
        prices = self.output(second).clamp(-2 * MAX_LOG_PRICE, MAX_LOG_PRICE).exp()
        scores = -(prices * candidates).sum(dim=1)
        return scores.new_full(obs["mask"].shape, MASKED_LOGIT).index_put((rows, columns), scores)

    def load(self, arrays: Mapping[str, Float32]) -> None:
        """Load weights named as by `arrays`."""
        given = {name: torch.tensor(arrays[name]) for name in self.shape.list_tensor_shapes()}
        # The given weights take raw features, so the standardisation is taken out of them. This
        # reverses `_fold_first_layer`.
        bias_shift = self._project_means(given["state_weight"], given["candidate_weight"])
        values = {
            "from_candidate.weight": given["candidate_weight"] / self.of_candidate.gain,
            "from_state.bias": given["state_bias"] + bias_shift,
            "from_state.weight": given["state_weight"] / self.of_state.gain,
            "hidden.bias": given["hidden_bias"],
            "hidden.weight": given["hidden_weight"],
            "output.bias": given["output_bias"],
            "output.weight": given["output_weight"],
        }
        self.load_state_dict(self.state_dict() | values)

    def _fold_first_layer(self) -> tuple[Tensor, Tensor, Tensor]:
        """Weights of state and candidate, and the bias, with the standardisation in them."""
        state_weight = self.from_state.weight * self.of_state.gain
        candidate_weight = self.from_candidate.weight * self.of_candidate.gain
        bias = self.from_state.bias - self._project_means(state_weight, candidate_weight)
        return state_weight, candidate_weight, bias

    def _project_means(self, state_weight: Tensor, candidate_weight: Tensor) -> Tensor:
        """What the mean features add to the first layer with these weights, [hidden]."""
        return state_weight @ self.of_state.mean + candidate_weight @ self.of_candidate.mean

    def arrays(self) -> dict[str, Float32]:
        """The weights by their names in `NetworkShape.list_tensor_shapes`."""
        state_weight, candidate_weight, bias = self._fold_first_layer()
        tensors = {
            "candidate_weight": candidate_weight,
            "hidden_bias": self.hidden.bias,
            "hidden_weight": self.hidden.weight,
            "output_bias": self.output.bias,
            "output_weight": self.output.weight,
            "state_bias": bias,
            "state_weight": state_weight,
        }
        return {
            name: tensor.detach().cpu().numpy().astype(np.float32)
            for name, tensor in tensors.items()
        }


class StateValue(nn.Module):
    """The value network.

    Its inputs are the features of the state, those of the cheapest candidate, and the mean features
    of the allowed candidates.
    """

    def __init__(self, shape: NetworkShape, hidden_size: int) -> None:
        super().__init__()
        self.of_state = Standardiser(shape.state_size)
        self.of_candidate = Standardiser(shape.candidate_size)
        size = shape.state_size + 2 * shape.candidate_size
        self.layers = nn.Sequential(
            nn.Linear(size, hidden_size), nn.ReLU(), nn.Linear(hidden_size, hidden_size), nn.ReLU()
        )
        self.output = nn.Linear(hidden_size, 1)

    def forward(self, obs: ObsTensors) -> Tensor:
        """Values [N, 1]."""
        candidates = obs["candidates"]
        mask = obs["mask"]
        # The first feature of a candidate is its cost.
        best = candidates[:, :, 0].masked_fill(mask == 0, float("inf")).argmin(dim=1)
        of_best = candidates[torch.arange(len(best)), best]

        weights = mask / mask.sum(dim=1, keepdim=True).clamp(min=1)
        mean = torch.einsum("nk,nkf->nf", weights, candidates)

        inputs = [
            self.of_state(obs["state"]),
            self.of_candidate(compress(of_best)),
            self.of_candidate(compress(mean)),
        ]
        return self.output(self.layers(torch.cat(inputs, dim=1)))


class PassThrough(BaseFeaturesExtractor):
    """Leaves the dictionary of features as it is, for the networks to unpack themselves."""

    def __init__(self, observation_space: spaces.Dict) -> None:
        super().__init__(observation_space, features_dim=1)

    def forward(self, observations: ObsTensors) -> ObsTensors:
        """The same dictionary."""
        return observations


class CandidateScoringPolicy(ActorCriticPolicy):
    """PPO's actor and critic. The candidates' scores are the logits of the action distribution."""

    def __init__(self, *args: Any, scoring: ScoringConfig, **kwargs: Any) -> None:
        self.scoring = scoring
        kwargs["features_extractor_class"] = PassThrough
        super().__init__(*args, **kwargs)

    def _build(self, lr_schedule: Schedule) -> None:
        """Make the scorer and the value network in place of the base class's layers."""
        # Without layers, it passes the features on.
        self.mlp_extractor = MlpExtractor(1, net_arch=[], activation_fn=nn.Identity)
        space = cast(spaces.Dict, self.observation_space)
        shape = self.scoring.shape(space)
        self.scorer = CandidateScorer(shape)
        self.value = StateValue(shape, self.scoring.network.value_size)
        # torch types `lr` on the subclasses only.
        self.optimizer = self.optimizer_class(
            self.parameters(), lr=lr_schedule(1), **self.optimizer_kwargs
        )  # type: ignore[call-arg]

    # A read-only property is enough, because only `_build` of the base class assigns it.
    @property
    def action_net(self) -> CandidateScorer:  # type: ignore[override]
        """The base class's name for the scorer."""
        return self.scorer

    @property
    def value_net(self) -> StateValue:  # type: ignore[override]
        """The base class's name for the value network."""
        return self.value


class ScoringQNetwork(QNetwork):
    """Q(s, k) = value(s) + score(s, k) - the highest score.

    Source: Wang et al., dueling networks, ICML 2016, equation 8.
    """

    def __init__(
        self,
        observation_space: spaces.Dict,
        action_space: spaces.Discrete,
        scoring: ScoringConfig,
        **kwargs: Any,
    ) -> None:
        super().__init__(observation_space, action_space, **kwargs)
        shape = scoring.shape(observation_space)
        self.q_net = nn.Sequential()  # the plain MLP of the base class is not used
        self.scorer = CandidateScorer(shape)
        self._score_unit = scoring.score_unit
        self.value = StateValue(shape, scoring.network.value_size)
        nn.init.zeros_(self.value.output.weight)

    def forward(self, obs: PyTorchObs) -> Tensor:
        """Q-values [N, K]; MASKED_LOGIT for candidates that are not allowed."""
        features = cast(ObsTensors, self.extract_features(obs, self.features_extractor))
        scores: Tensor = self.scorer(features)
        advantages = self._score_unit * (scores - scores.amax(dim=1, keepdim=True))
        return torch.where(features["mask"] == 0, scores, advantages + self.value(features))


class CandidateScoringDQNPolicy(DQNPolicy):
    """DQN's policy, with a ScoringQNetwork."""

    def __init__(self, *args: Any, scoring: ScoringConfig, **kwargs: Any) -> None:
        self.scoring = scoring
        kwargs["features_extractor_class"] = PassThrough
        super().__init__(*args, **kwargs)

    def make_q_net(self) -> ScoringQNetwork:
        """Make the online or the target network."""
        arguments = self._update_features_extractor(self.net_args)
        return ScoringQNetwork(scoring=self.scoring, **arguments).to(self.device)
