"""Inference: model segments on ONNX Runtime, batching, early exits, result caches, frame filters."""
