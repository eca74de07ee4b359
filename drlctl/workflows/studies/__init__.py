"""The studies that need other workflows: `techniques` a profile, and `levels` training jobs."""
