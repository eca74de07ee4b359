"""A site: a controller, and the machines that have joined it."""
