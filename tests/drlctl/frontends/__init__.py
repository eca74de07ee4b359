"""Tests of the frontends: HTTP, Frigate and video."""
