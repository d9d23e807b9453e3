"""Flow heads that only superseded checkpoints use. The registry of heads imports them on first use."""
