"""Run the studies that need other workflows: `techniques` needs a profile, and `levels` training
jobs.
"""
