"""The `compare` command: scoring runs and checkpoints by one protocol, beside two references."""
