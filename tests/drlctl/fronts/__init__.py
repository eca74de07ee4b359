"""Tests of the fronts: HTTP, Frigate and video."""
