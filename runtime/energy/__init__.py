"""Energy: power models for computation and radio, and the counters of processors and GPUs."""
