"""Cascades on live nodes, with photographs of products."""
