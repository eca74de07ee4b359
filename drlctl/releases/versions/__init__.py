"""The comparison of a new version of a model with the served one, before a release."""
