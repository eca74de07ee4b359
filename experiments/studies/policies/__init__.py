"""The comparison of offloading policies on the same requests."""
