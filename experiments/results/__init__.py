"""Results of runs: records of requests, metrics, statistics and run folders."""
