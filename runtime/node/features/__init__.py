"""Features that plug into a node (runtime/core/plugins.py).

They import the core, and the core imports none of them.
"""
