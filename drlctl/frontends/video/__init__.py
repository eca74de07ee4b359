"""The pipeline of one video: reads its frames, sends them, and answers each."""
