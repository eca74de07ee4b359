"""Hyperparameters of the learning algorithms. docs/train/policy.md explains them."""

from __future__ import annotations

from typing import Annotated, Any, Literal

import msgspec

from drlctl.agents.learned.network import Activation
from drlctl.runtime.config.parsing import Config, decode_config
from drlctl.runtime.messages.common import AtLeastOne, Fraction, NotNegative, Positive

Algorithm = Literal["ppo", "dqn"]
Discount = Annotated[float, msgspec.Meta(ge=0.0, lt=1.0)]


class NetworkConfig(Config, kw_only=True):
    """Sizes of the policy and value networks."""

    hidden_size: AtLeastOne = 48
    """Width of the candidate scorer's two hidden layers."""
    value_size: AtLeastOne = 64
    """Width of the value network's two hidden layers."""
    activation: Activation = "relu"


class PPOConfig(Config, kw_only=True):
    """Proximal policy optimisation.

    Source: Schulman et al., arXiv 1707.06347; parameters as in stable-baselines3.
    """

    network: NetworkConfig = NetworkConfig()
    reward_scale: Positive = 1.0
    """Factor on all rewards. Before it, they are scaled so that a request costs about 0.5."""
    shaping: bool = True
    """Whether rewards are shaped (envs/rewards.py)."""
    learning_rate: Positive = 2e-3
    """Initial rate. It falls linearly to `final_learning_rate_fraction` of this."""
    final_learning_rate_fraction: Fraction = 0.05
    n_steps: AtLeastOne = 24
    batch_size: AtLeastOne | None = None
    """By default an eighth of the steps of all environments between two updates."""
    n_epochs: AtLeastOne = 2
    gamma: Discount = 0.97
    gae_lambda: Fraction = 0.9
    entropy_coefficient: NotNegative = 0.01
    clip_range: Positive = 0.2
    value_coefficient: NotNegative = 0.5
    max_grad_norm: Positive = 1.0


class DQNConfig(Config, kw_only=True):
    """Deep Q-learning. Source: Mnih et al., Nature 2015; parameters as in stable-baselines3."""

    network: NetworkConfig = NetworkConfig()
    reward_scale: Positive = 0.3
    """Factor on all rewards.

    It keeps most errors in the quadratic part of the Huber loss, whose linear part would ignore
    rare misses.
    """
    shaping: bool = True
    learning_rate: Positive = 1.5e-3
    final_learning_rate_fraction: Fraction = 0.02
    buffer_size: AtLeastOne = 100_000
    learning_starts: AtLeastOne = 5_000
    batch_size: AtLeastOne = 384
    gradient_steps: AtLeastOne = 1
    """Gradient steps per step of the vector environment."""
    gamma: Discount = 0.93
    target_update_interval: AtLeastOne = 2_000
    exploration_sharpness: Positive = 30.0
    """Exploration draws candidates from the softmax of this times Q, Q in units of cost."""
    max_grad_norm: Positive = 10.0


TAU_PPO_CONFIG = PPOConfig(
    learning_rate=3e-3, n_epochs=4, entropy_coefficient=0.003, value_coefficient=0.0
)
TAU_DQN_CONFIG = DQNConfig(
    reward_scale=1.0,
    learning_rate=1e-3,
    learning_starts=1,
    gradient_steps=50,
    gamma=0.99,
    exploration_sharpness=5.0,
)
"""For the policy that decides a training job's tau (agents/training/tau_agents.py).

Both have the same network.
"""

CONFIGS: dict[Algorithm, type[PPOConfig | DQNConfig]] = {"ppo": PPOConfig, "dqn": DQNConfig}
FINE_TUNING = {"ppo": {"learning_rate": 3e-4}}
"""Defaults for fine-tuning.

At its usual rate, PPO first raised the pretrained policy's cost by 13 % on
benchmarks.serving.busy_site.
"""


def build_config(
    algo: Algorithm, settings: dict[str, Any], *, fine_tune: bool = False
) -> PPOConfig | DQNConfig:
    """The algorithm's defaults with a scenario's `training.settings`.

    Raises InvalidConfig with the allowed names or range.
    """
    defaults = FINE_TUNING.get(algo, {}) if fine_tune else {}
    return decode_config(defaults | settings, CONFIGS[algo], f"training.settings of {algo}")
