"""Compare offloading policies, live or simulated."""
