"""Groups of adjacent environments that play the same episode.

Within a group, rewards differ only because of the decisions.

Source: Glasserman, Yao, "Some guidelines and guarantees for common random numbers", Management
Science 1992.
"""

from __future__ import annotations

from typing import Any

import numpy as np

GROUP_SIZE = 8


def draw_group_seeds(rng: np.random.Generator, num_envs: int, group_size: int = GROUP_SIZE) -> Any:
    """A list with a seed for each environment, the same within a group.

    `num_envs` is a multiple of `group_size`.
    """
    return rng.integers(2**32, size=num_envs // group_size).repeat(group_size).tolist()
