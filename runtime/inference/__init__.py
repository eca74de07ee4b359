"""Inference on ONNX Runtime, with batching, early exits, result caches and frame filters."""
