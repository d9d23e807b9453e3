"""Work on whole checkpoints: verifying, prefetching and publishing them."""
