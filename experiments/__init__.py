"""Experiments: run policies, summarise their results, and write reports."""
