"""The policies that decide on a device: bundles, rules, classes and agents, with drift and the
fallback.
"""
