"""Conversion of ONNX graphs to int8 and float16."""
