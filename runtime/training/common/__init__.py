"""What all architectures share: roles, sending, progress, local steps, and checkpoints."""
