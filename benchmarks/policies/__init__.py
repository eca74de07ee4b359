"""Learned policies against baselines, in simulation."""
