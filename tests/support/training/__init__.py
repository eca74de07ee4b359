"""Training jobs and their clients."""
