"""Features that plug into a node (runtime/node/plugins.py). They import the core, and the core imports none of them."""
