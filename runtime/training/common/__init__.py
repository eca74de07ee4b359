"""Parts of all architectures: the base of roles, sending, progress, local steps, and checkpoints."""
