"""Model files and segments: download from above, upload to nodes below, and loading into limited memory."""
