"""Records, runs and summaries of experiments."""
