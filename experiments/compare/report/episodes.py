"""episodes.csv: the metrics of each policy, training seed and episode.

It serves the user's own statistics and plots.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from drlctl.experiments.output.tables import as_csv
from drlctl.experiments.results.columns import Results
from drlctl.experiments.results.metrics import Figures, measure
from drlctl.runtime.storage.files import write_atomically


def write_episodes(
    path: Path, results: Mapping[str, Results], training_seeds: Mapping[str, Sequence[int]]
) -> None:
    """Write the file.

    A policy that `training_seeds` lacks has an empty cell for it. Raises OSError.
    """
    rows = []
    for name, arm in results.items():
        for training, episode in np.ndindex(arm.num_trainings, len(arm.seeds)):
            seed = arm.seeds[episode]
            columns = {
                column: values[training, episode][None, None]
                for column, values in arm.columns.items()
            }
            figures = Figures(**measure(Results(seeds=(seed,), columns=columns), Figures))
            training_seed = training_seeds[name][training] if name in training_seeds else ""
            rows.append(
                {
                    "policy": name,
                    "training_seed": training_seed,
                    "episode_seed": seed,
                    **make_row(figures),
                }
            )
    write_atomically(path, as_csv(rows).encode())


def make_row(figures: Figures) -> dict[str, Any]:
    """The fields for a CSV file.

    An unknown metric is an empty cell, so that its column exists even if no row has a value.
    """
    fields = msgspec.to_builtins(figures)
    return {
        name: "" if value is None and name in Figures.__struct_fields__ else value
        for name, value in fields.items()
    }
