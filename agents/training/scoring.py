"""Policies for stable-baselines3 that score candidate decisions with one small shared network.

    logit_k = kappa * (net(state, candidate_k) - sqrt(prior_cost_k))

The prior cost is a candidate's cost by the rule "queue price", minus that of the cheapest allowed candidate.
The last layer of `net` is initialised to zero, so an untrained policy is the queue price (agents/heuristics/queue_price.py).  Training
corrects its estimate of a decision's effect on later requests.  The input of `net` is physical features of a candidate, such as times and
bytes, so the number of candidates may differ between models.  `agents/learned/network.py` is the same function in numpy.

The values of a training job's tau (local steps per round) are scored in the same way, by a policy of their own.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, cast

import msgspec
import numpy as np
import torch
from gymnasium import spaces
from stable_baselines3.common.distributions import CategoricalDistribution, Distribution
from stable_baselines3.common.policies import ActorCriticPolicy
from stable_baselines3.common.torch_layers import BaseFeaturesExtractor
from stable_baselines3.common.type_aliases import PyTorchObs, Schedule
from stable_baselines3.dqn.policies import DQNPolicy, QNetwork
from torch import Tensor, nn

from drlctl.agents.learned.network import MASKED_LOGIT, Float32, NetworkShape
from drlctl.agents.training.configs import NetworkConfig

ObsTensors = dict[str, Tensor]
"""{"state": [N, S], "candidates": [N, K, F], "mask": [N, K]}; float32.  N observations have K candidates, with S and F features."""
OUTPUT_GAIN = 0.3
"""Factor on the last layer.  It sets how fast the corrections grow beside the prior."""
LEAST_DEVIATION = 0.05
"""Added to a feature's standard deviation, so that noise in a nearly constant one stays small."""


class ScoringConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Hyperparameters of a candidate-scoring policy."""

    network: NetworkConfig
    kappa: float
    """Initial logit for a prior cost of 1.  The untrained policy explores less when kappa is larger."""
    prior_index: int
    """Column of the candidates' features that holds the prior cost."""

    def shape(self, space: spaces.Dict) -> NetworkShape:
        """The scorer's sizes for an observation space {"state" [S], "candidates" [K, F], "mask" [K]}."""
        return NetworkShape(
            state_size=cast(tuple[int, ...], space["state"].shape)[0],
            candidate_size=cast(tuple[int, ...], space["candidates"].shape)[1],
            hidden_size=self.network.hidden_size,
            activation=self.network.activation,
            prior_index=self.prior_index,
        )


class Standardiser(nn.Module):
    """Gives features mean 0 and a standard deviation near 1.  It changes nothing before `fit`."""

    mean: Tensor
    gain: Tensor

    def __init__(self, size: int) -> None:
        super().__init__()
        self.register_buffer("mean", torch.zeros(size))
        self.register_buffer("gain", torch.ones(size))

    def fit(self, samples: Tensor) -> None:
        """`samples`: [n, size].  A constant feature is not enlarged, because it may vary on real nodes."""
        deviation = samples.std(dim=0)
        self.mean = samples.mean(dim=0)
        self.gain = torch.where(deviation > 1e-4, 1 / (deviation + LEAST_DEVIATION), 1.0)

    def forward(self, features: Tensor) -> Tensor:
        """The standardised features."""
        return (features - self.mean) * self.gain


def take_root(values: Tensor) -> Tensor:
    """The square root with the argument's sign.  It enlarges the small differences between good candidates, and shrinks large ones."""
    return values * values.abs().add_(1e-30).rsqrt_()


def standardise(policy: nn.Module, samples: ObsTensors) -> None:
    """Fit the inputs of all networks of an untrained policy to typical observations."""
    candidates = take_root(samples["candidates"][samples["mask"] != 0])
    for module in policy.modules():
        if isinstance(module, CandidateScorer | StateValue):
            module.of_state.fit(samples["state"])
            module.of_candidate.fit(candidates)


class CandidateScorer(nn.Module):
    """Scores of all candidates, [N, K]; MASKED_LOGIT for those that are not allowed."""

    def __init__(self, shape: NetworkShape, kappa: float) -> None:
        """`kappa` > 0 is the initial logit for a prior cost of 1, and is learned, too."""
        super().__init__()
        self.shape = shape
        self.of_state = Standardiser(shape.state_size)
        self.of_candidate = Standardiser(shape.candidate_size)
        self.from_state = nn.Linear(shape.state_size, shape.hidden_size)
        self.from_candidate = nn.Linear(shape.candidate_size, shape.hidden_size, bias=False)
        self.hidden = nn.Linear(shape.hidden_size, shape.hidden_size)
        self.output = nn.Linear(shape.hidden_size, 1, bias=False)
        self._activate = torch.tanh_ if shape.activation == "tanh" else torch.relu_
        self.log_kappa = nn.Parameter(torch.tensor(float(np.log(kappa))))
        self._initialise()

    def _initialise(self) -> None:
        # The first layer is one Linear over (state, candidate), stored as two.
        joined = torch.empty(self.shape.hidden_size, self.shape.state_size + self.shape.candidate_size)
        nn.init.orthogonal_(joined, gain=0.7)
        with torch.no_grad():
            self.from_state.weight.copy_(joined[:, : self.shape.state_size])
            self.from_candidate.weight.copy_(joined[:, self.shape.state_size :])
        nn.init.zeros_(self.from_state.bias)
        nn.init.orthogonal_(self.hidden.weight, gain=0.7)
        nn.init.zeros_(self.hidden.bias)
        nn.init.zeros_(self.output.weight)

    def forward(self, obs: ObsTensors) -> Tensor:
        """Scores [N, K].  Only the allowed candidates are computed."""
        rows, columns = obs["mask"].nonzero(as_tuple=True)  # [A] each: observation and index of the A allowed candidates
        candidates = take_root(obs["candidates"][rows, columns])  # [A, F]
        state_weight, candidate_weight, bias = self._fold_first_layer()
        of_states = torch.addmm(bias, obs["state"], state_weight.T)  # [N, hidden]; computed once for all candidates of a state
        first = self._activate(torch.addmm(of_states.index_select(0, rows), candidates, candidate_weight.T))
        learned = self._activate(self.hidden(first)) @ self.output.weight[0]
        scores = self.log_kappa.exp() * (OUTPUT_GAIN * learned - candidates[:, self.shape.prior_index])
        return scores.new_full(obs["mask"].shape, MASKED_LOGIT).index_put((rows, columns), scores)

    def load(self, arrays: Mapping[str, Float32]) -> None:
        """Load weights named as by `arrays`, but keep kappa.  The scorer then ranks as those weights do, and explores as before."""
        given = {name: torch.tensor(arrays[name]) for name in self.shape.list_tensor_shapes()}
        # The given weights take raw features, so the standardisation is taken out of them.  This reverses `_fold_first_layer`.
        values = {
            "from_candidate.weight": given["candidate_weight"] / self.of_candidate.gain,
            "from_state.bias": given["state_bias"] + self._project_means(given["state_weight"], given["candidate_weight"]),
            "from_state.weight": given["state_weight"] / self.of_state.gain,
            "hidden.bias": given["hidden_bias"],
            "hidden.weight": given["hidden_weight"],
            "output.weight": given["output_weight"][None] / (OUTPUT_GAIN * given["kappa"]),
        }
        self.load_state_dict(self.state_dict() | values)

    def _fold_first_layer(self) -> tuple[Tensor, Tensor, Tensor]:
        """Weights of state and candidate, and the bias, with the standardisation in them."""
        state_weight = self.from_state.weight * self.of_state.gain
        candidate_weight = self.from_candidate.weight * self.of_candidate.gain
        return state_weight, candidate_weight, self.from_state.bias - self._project_means(state_weight, candidate_weight)

    def _project_means(self, state_weight: Tensor, candidate_weight: Tensor) -> Tensor:
        return state_weight @ self.of_state.mean + candidate_weight @ self.of_candidate.mean

    def arrays(self) -> dict[str, Float32]:
        """The weights by their names in `NetworkShape.list_tensor_shapes`."""
        state_weight, candidate_weight, bias = self._fold_first_layer()
        tensors = {
            "candidate_weight": candidate_weight,
            "hidden_bias": self.hidden.bias,
            "hidden_weight": self.hidden.weight,
            "kappa": self.log_kappa.exp(),
            "output_weight": OUTPUT_GAIN * self.log_kappa.exp() * self.output.weight.squeeze(0),
            "state_bias": bias,
            "state_weight": state_weight,
        }
        return {name: tensor.detach().cpu().numpy().astype(np.float32) for name, tensor in tensors.items()}


class StateValue(nn.Module):
    """The value [N, 1] of a state, from its features, those of the candidate with the least prior cost, and the allowed ones' mean."""

    def __init__(self, shape: NetworkShape, hidden_size: int) -> None:
        super().__init__()
        self.prior_index = shape.prior_index
        self.of_state = Standardiser(shape.state_size)
        self.of_candidate = Standardiser(shape.candidate_size)
        size = shape.state_size + 2 * shape.candidate_size
        self.layers = nn.Sequential(nn.Linear(size, hidden_size), nn.ReLU(), nn.Linear(hidden_size, hidden_size), nn.ReLU())
        self.output = nn.Linear(hidden_size, 1)

    def forward(self, obs: ObsTensors) -> Tensor:
        """Values [N, 1]."""
        candidates = obs["candidates"]
        mask = obs["mask"]
        best = candidates[:, :, self.prior_index].masked_fill(mask == 0, float("inf")).argmin(dim=1)
        of_best = candidates[torch.arange(len(best)), best]
        weights = mask / mask.sum(dim=1, keepdim=True).clamp(min=1)
        mean = torch.einsum("nk,nkf->nf", weights, candidates)
        inputs = [self.of_state(obs["state"]), self.of_candidate(take_root(of_best)), self.of_candidate(take_root(mean))]
        return self.output(self.layers(torch.cat(inputs, dim=1)))


class PassThrough(BaseFeaturesExtractor):
    """Returns the dictionary of features unchanged, because the scorer and the value network take it apart themselves."""

    def __init__(self, observation_space: spaces.Dict) -> None:
        super().__init__(observation_space, features_dim=1)

    def forward(self, observations: ObsTensors) -> ObsTensors:
        """The same dictionary."""
        return observations


class CandidateScoringPolicy(ActorCriticPolicy):
    """PPO's policy: a categorical distribution over candidates with their scores as logits, and a value network."""

    def __init__(self, *args: Any, scoring: ScoringConfig, **kwargs: Any) -> None:
        self.scoring = scoring
        kwargs["features_extractor_class"] = PassThrough
        super().__init__(*args, **kwargs)

    def _build(self, lr_schedule: Schedule) -> None:
        """Make the scorer and the value network in place of the base class's layers.  So the methods that use those are replaced too."""
        space = cast(spaces.Dict, self.observation_space)
        shape = self.scoring.shape(space)
        self.scorer = CandidateScorer(shape, self.scoring.kappa)
        self.value = StateValue(shape, self.scoring.network.value_size)
        self.optimizer = self.optimizer_class(self.parameters(), lr=lr_schedule(1), **self.optimizer_kwargs)  # type: ignore[call-arg]  # torch types `lr` on the subclasses only

    def forward(self, obs: PyTorchObs, deterministic: bool = False) -> tuple[Tensor, Tensor, Tensor]:
        """Actions [N], values [N, 1] and log-probabilities [N]."""
        features = self._get_features(obs)
        distribution = self._make_distribution(features)
        actions = distribution.get_actions(deterministic=deterministic)
        return actions, self.value(features), distribution.log_prob(actions)

    def evaluate_actions(self, obs: PyTorchObs, actions: Tensor) -> tuple[Tensor, Tensor, Tensor | None]:
        """Values [N, 1], log-probabilities [N] and entropies [N] of given actions."""
        features = self._get_features(obs)
        distribution = self._make_distribution(features)
        return self.value(features), distribution.log_prob(actions), distribution.entropy()

    def get_distribution(self, obs: PyTorchObs) -> Distribution:
        """The distribution over candidates."""
        return self._make_distribution(self._get_features(obs))

    def predict_values(self, obs: PyTorchObs) -> Tensor:
        """Values [N, 1]."""
        return self.value(self._get_features(obs))

    def _get_features(self, obs: PyTorchObs) -> ObsTensors:
        return cast(ObsTensors, self.extract_features(obs))

    def _make_distribution(self, features: ObsTensors) -> Distribution:
        return cast(CategoricalDistribution, self.action_dist).proba_distribution(action_logits=self.scorer(features))


class ScoringQNetwork(QNetwork):
    """Q(s, k) = value(s) + score(s, k) - the highest score.  Source: Wang et al., dueling networks, ICML 2016, equation 8."""

    def __init__(self, observation_space: spaces.Dict, action_space: spaces.Discrete, scoring: ScoringConfig, **kwargs: Any) -> None:
        super().__init__(observation_space, action_space, **kwargs)
        shape = scoring.shape(observation_space)
        self.q_net = nn.Sequential()  # the plain MLP of the base class is not used
        self.scorer = CandidateScorer(shape, scoring.kappa)
        self.value = StateValue(shape, scoring.network.value_size)
        nn.init.zeros_(self.value.output.weight)

    def forward(self, obs: PyTorchObs) -> Tensor:
        """Q-values [N, K]; MASKED_LOGIT for candidates that are not allowed."""
        features = cast(ObsTensors, self.extract_features(obs, self.features_extractor))
        scores: Tensor = self.scorer(features)
        return torch.where(features["mask"] == 0, scores, scores - scores.amax(dim=1, keepdim=True) + self.value(features))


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
