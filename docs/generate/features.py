"""The reference of the features that learned policies get."""

from __future__ import annotations

from docs.generate.markdown import page, table
from drlctl.envs.features.encoder import CANDIDATE_FIELDS, STATE_FIELDS
from drlctl.envs.features.field import Field
from drlctl.envs.features.job import JOB_FIELDS, TAU_FIELDS

INTRODUCTION = """\
The observation of the Gymnasium environments has these features, and so has the input of learned
policies. Each feature is divided by its unit and clipped to its range. T is the deadline of the
workload. The key `mask` is 0 for a decision whose server is unreachable, that the owner's rules
forbid, or that [a rule of thumb](../train/policy.md#what-it-sees-and-what-it-chooses) removes."""


def features_page() -> str:
    """docs/reference/features.md."""
    return page(
        "Features of an observation",
        INTRODUCTION,
        "## `state`: one vector",
        _fields(STATE_FIELDS),
        "## `candidates`: one row for each decision",
        _fields(CANDIDATE_FIELDS),
        "## Beside a training job",
        "`state` also has:",
        _fields(JOB_FIELDS, len(STATE_FIELDS)),
        "`taus` has one row for each number of local steps per round (tau):",
        _fields(TAU_FIELDS),
    )


def _fields(fields: tuple[Field, ...], first: int = 0) -> str:
    """A table of features. `first` is the index of the first one."""
    rows = (
        (
            str(index),
            f"`{field.name}`",
            field.meaning,
            field.unit,
            f"{field.low:g} to {field.high:g}",
        )
        for index, field in enumerate(fields, first)
    )
    return table(("index", "feature", "meaning", "unit", "range"), rows)
