"""Scenarios, profiles and episodes."""
