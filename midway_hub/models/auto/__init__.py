"""The network in transformers' Auto classes and pipelines."""
