"""The training loop, checkpointing and fault tolerance, independent of method, task and dataset."""
