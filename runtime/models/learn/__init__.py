"""PyTorch networks: training, early exits, compression, and the export to ONNX.

Needs the `train` extra.
"""
