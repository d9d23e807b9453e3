"""Layers and operations that encoders, dynamics and heads are built from."""
