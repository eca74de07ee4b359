"""ONNX graphs: reading a user's file, finding cuts, and extracting segments."""
