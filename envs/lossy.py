"""The section [lossy] of a scenario: which lossy techniques may be used, and when."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated

import msgspec

from drlctl.runtime.artifacts.losses import (
    ALL_TECHNIQUES,
    CONFIDENT_EXITS,
    EXITS,
    Allowance,
    name_codec,
)
from drlctl.runtime.config.parsing import Config
from drlctl.runtime.core.topology import require
from drlctl.runtime.errors import describe_unknown_name
from drlctl.runtime.models.spec.variant_names import FORM_NAMES, GRAPH_NAMES
from drlctl.runtime.transport.codecs import CODECS, is_for_images
from drlctl.runtime.transport.codecs.video import QUANTISERS

DEFAULT_CODECS = ("jpeg20", "webp1", "webp30")


class LossyConfig(Config, kw_only=True):
    """By default, your own model is exact, and built-in models use their techniques at any time."""

    always: tuple[str, ...] = ()
    """Techniques that the policy may use at any time.

    They are variants such as `int8-160`, `exits`, `confident-exits`, codecs such as `webp30` or
    `fp16-codec`, or `all`.
    """
    under_pressure: tuple[str, ...] | None = None
    """Techniques for graceful degradation, when nothing better meets the SLO or the budgets.

    `--degrade` sets it to `["all"]`.
    """
    agreement: Annotated[float, msgspec.Meta(ge=0.5, lt=1)] | None = None
    """Target share of predictions that equal the full model's, such as 0.99.

    A classifier then gets cascades that aim at it, and `always` allows nothing below it. Without
    either list, it allows all techniques at any time.
    """
    max_share: Annotated[float, msgspec.Meta(gt=0, le=1)] = 1.0
    """Largest share of a device's responses in `goals.period_s` that may be degraded.

    It limits the techniques of `under_pressure`.
    """

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.max_share < 1 and self.under_pressure is None:
            raise ValueError(
                "lossy.max_share limits graceful degradation, which is off; also give --degrade"
            )

    @property
    def named(self) -> tuple[str, ...]:
        """The techniques of both lists."""
        return (*self.always, *(self.under_pressure or ()))

    @property
    def allowance(self) -> Allowance:
        """These settings in the form that nodes get."""
        always = self.always
        if self.agreement and not always and self.under_pressure is None:
            always = (ALL_TECHNIQUES,)

        under_pressure = self.under_pressure or ()
        degrades = None
        if self.under_pressure is not None or self.agreement:
            degrades = ALL_TECHNIQUES in under_pressure

        return Allowance(
            degrades=degrades,
            degrading=() if degrades else under_pressure,
            techniques=() if self.agreement else always,
            confident_exits=CONFIDENT_EXITS in always and not self.agreement,
            targeted=always if self.agreement else (),
            agreement=self.agreement or 0.0,
        )

    def check_techniques(self, variants: Iterable[str]) -> None:
        """Raise InvalidConfig for a name that is no technique of drlctl, nor one of `variants`."""
        known = {
            ALL_TECHNIQUES,
            EXITS,
            CONFIDENT_EXITS,
            *FORM_NAMES,
            *GRAPH_NAMES,
            *map(name_codec, CODECS),
            *QUANTISERS,
            *variants,
        }
        for name in self.named:
            is_known = name in known or known.issuperset(name.split("+")) or is_for_images(name)
            require(is_known, describe_unknown_name("technique in [lossy]", name, sorted(known)))
