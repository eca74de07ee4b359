"""The dashboard of a controller. It has no build step, and loads nothing from elsewhere."""
