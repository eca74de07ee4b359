"""Fit a simulation to a running site, and evaluate and train policies for that site."""
