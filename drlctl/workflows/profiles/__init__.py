"""Measure a scenario on its nodes, and fit the simulator to the measurements."""
