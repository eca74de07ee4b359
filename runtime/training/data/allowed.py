"""The name of a torch Dataset that a node's operator has allowed."""

from __future__ import annotations

DATASET = "dataset:"
"""Prefix of `package.module:factory` in a node's named data."""


class AllowedDataset(str):
    """`dataset:package.module:factory` from the operator.

    No message and no file decodes to this type, so neither can name code.
    """

    __slots__ = ()

    @property
    def factory(self) -> str:
        """The callable that returns the Dataset."""
        return self.removeprefix(DATASET)
