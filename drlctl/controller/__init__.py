"""A site's controller, which follows the nodes, rolls releases out and serves the dashboard."""
