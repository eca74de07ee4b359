"""The other nodes: connections to them, the table of those that take work, and the choice among
them.
"""
