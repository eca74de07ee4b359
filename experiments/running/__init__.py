"""Run policies on a live or simulated system, and record their requests."""
