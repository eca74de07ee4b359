"""Compare offloading policies on the same requests, live or simulated."""
