"""Wrappers of the vector environment: for requests only, tau only, and stable-baselines3."""
