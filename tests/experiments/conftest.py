"""Fixtures of the tests of experiments."""

from tests.support.live.cli import run_here

__all__ = ["run_here"]
