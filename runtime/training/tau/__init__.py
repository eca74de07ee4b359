"""The aggregation frequency: control of the local steps per round (tau)."""
