"""The exit that a device learns, on live nodes with photographs of products."""
