"""Several cameras in one process, and the places where their results go."""
