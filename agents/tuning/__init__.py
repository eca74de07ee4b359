"""Policies that need the simulator: tuned rules, the clairvoyant bound, and the held-out episodes
that judge them.
"""
