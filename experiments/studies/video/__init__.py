"""A video application: it reports the cells of a fixed camera's picture with moving objects, and adapts its knobs.

run.py has the steps: load the frames, train networks on pseudo-labels, measure all settings, and compare the strategies.
The partition of each network between the tiers is a decision of the running system.
"""
