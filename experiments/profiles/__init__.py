"""Measure a model on this host, and keep its profile."""
