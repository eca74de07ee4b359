"""Run the studies of `drlctl study`, each into a run folder."""
