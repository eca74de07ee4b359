"""Experiments of papers, replayed in the simulator from the papers' own measurements.

    papers/NAME/replay.toml --settings.py--> Replay --play.py--> Played --report.py--> Report

A replay is data: docs/evaluate/replay-a-paper.md documents the format.
"""
