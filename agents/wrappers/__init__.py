"""Wrappers of the vector environment, for training: requests only, tau only, and the adapter for
stable-baselines3.
"""
