"""The CPU time of each feature, beside the plain way of doing the same job."""
