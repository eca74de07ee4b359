"""Tests of a model's stored settings."""

from drlctl.runtime.models.migrations import update_origins


def test_stored_origins_get_the_present_names_of_their_settings() -> None:
    stored = {"answer": "option", "mean": "guess"}
    assert update_origins(stored) == {"prediction_type": "option", "mean": "guess"}
