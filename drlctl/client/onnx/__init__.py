"""Offloading for applications that call ONNX Runtime. Start with session.py."""
