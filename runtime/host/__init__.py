"""The host: its limits and steal time, logs, threads, and durations of repeated jobs."""
