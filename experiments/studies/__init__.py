"""The studies. Each folder has the design, the results, the report and the figures of one."""
