"""What a node or the controller tells about itself: health, metrics and traces, and the HTTP server for them."""
