"""Wrappers of the vector environment, for training: shaped rewards, requests only, tau only, and the adapter for stable-baselines3."""
