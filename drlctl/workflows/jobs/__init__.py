"""Run training jobs on the nodes."""
