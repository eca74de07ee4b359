"""The work of each command, as functions: for models, training jobs and policies."""
