"""Reports of a node: telemetry, status, log lines, trends, and ended requests."""
