"""The controller of a site: it follows the reports of the nodes, rolls releases out, and serves the
dashboard.
"""
