"""The profile of a job for the simulators, with its rounds' cost and a model of convergence."""
