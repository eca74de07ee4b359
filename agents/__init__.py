"""Offloading policies: heuristics, and networks trained by PPO or DQN.

A policy maps an observation to a decision (`policy.py`); `heuristics/greedy.py` is a short example.
"""
