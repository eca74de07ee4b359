"""Experiments of papers, replayed in the simulator from the papers' own measurements.

    papers/NAME/replay.toml --settings.py--> Replay --play.py--> Played --report.py--> Report

A replay is data: docs/evaluate/studies.md documents the format.
"""
