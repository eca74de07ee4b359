"""Specifications of models: the zoo, variant names, options, settings, and the data's hash."""
