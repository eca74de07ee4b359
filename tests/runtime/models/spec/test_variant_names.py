"""Tests of variant names."""

from __future__ import annotations

import pytest

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.models.learn.compression import FORMS
from drlctl.runtime.models.quantise.graph_variants import VARIANTS
from drlctl.runtime.models.spec.variant_names import (
    FORM_NAMES,
    GRAPH_NAMES,
    VariantName,
    parse_variant,
)


def test_names_are_those_of_the_registries() -> None:
    """The lists of names equal the registries, which need torch."""
    assert tuple(FORMS) == FORM_NAMES[1:]
    assert tuple(VARIANTS) == GRAPH_NAMES


def test_every_pair_has_one_name() -> None:
    """Every combination of compression and precision has one name, which can be parsed."""
    names = {
        "+".join(part for part in (form, graph) if part not in {"dense", "fp32"})
        or "fp32": VariantName(form, graph)
        for form in FORM_NAMES
        for graph in GRAPH_NAMES
    }
    assert {name: parse_variant(name) for name in names} == names


@pytest.mark.parametrize(
    "name",
    [
        "",
        "+",
        "dense",
        "half",
        "pruned+",
        "+int8",
        "int8+pruned",
        "pruned+fp32",
        "dense+int8",
        "int8+",
        "pruned+slim",
    ],
)
def test_other_names_are_refused(name: str) -> None:
    """Other spellings of a name are refused."""
    with pytest.raises(InvalidConfig, match=r"pruned\+int8"):
        parse_variant(name)
