"""Read videos from local or remote shards: downloaded into a bounded cache, and shuffled by seed and epoch."""
