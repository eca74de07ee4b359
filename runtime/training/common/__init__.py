"""Shared code of all training jobs: roles, sending, progress, local steps and checkpoints."""
