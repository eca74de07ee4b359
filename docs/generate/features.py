"""The reference of the features that learned policies get."""

from __future__ import annotations

from docs.generate.markdown import page, table
from drlctl.envs.features.encoder import CANDIDATE_FIELDS, STATE_FIELDS
from drlctl.envs.features.field import Field
from drlctl.envs.features.job import JOB_FIELDS, TAU_FIELDS
from drlctl.envs.features.names import get_default_features

INTRODUCTION = """\
drlctl's networks see these features. The default observation of the Gymnasium environments has
those with an index, and [a view](../train/own-algorithm.md#observations) can have the others.
Each feature is divided by its unit and clipped to its range. T is the deadline of the workload.
The key `mask` is 0 for a decision whose server is unreachable, that the owner's rules forbid, or
that [a rule of thumb](../train/mdp.md#the-action-mask) removes."""


def features_page() -> str:
    """docs/reference/features.md."""
    default = get_default_features(has_job=True)
    return page(
        "Features of an observation",
        INTRODUCTION,
        "## `state`: one vector",
        _fields(STATE_FIELDS, default.state),
        "## `candidates`: one row for each decision",
        _fields(CANDIDATE_FIELDS, default.candidates),
        "## Beside a training job",
        "`state` also has:",
        _fields(JOB_FIELDS, default.state),
        "`taus` has one row for each number of local steps per round (tau):",
        _fields(TAU_FIELDS, default.taus),
    )


def _fields(fields: tuple[Field, ...], default: tuple[str, ...]) -> str:
    """A table of features, with their indices among the `default` ones."""
    rows = (
        (
            str(default.index(field.name)) if field.name in default else "",
            f"`{field.name}`",
            field.meaning,
            field.unit,
            f"{field.low:g} to {field.high:g}",
        )
        for field in fields
    )
    return table(("index", "feature", "meaning", "unit", "range"), rows)
