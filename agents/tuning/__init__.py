"""Tuned heuristics, the clairvoyant bound and held-out episodes, all of which need a simulator."""
