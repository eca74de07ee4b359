"""The profile of a job for the simulators: the cost of its rounds, and a model of its convergence."""
