"""Answers without computation: the result cache and the frame filter."""
