"""Run the studies that need live nodes."""
