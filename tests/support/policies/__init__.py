"""Bundles, and situations for policies."""
