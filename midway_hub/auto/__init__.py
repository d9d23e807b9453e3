"""Entry points that take the name of any kind of model: transformers' Auto classes, `load_encoder` and `prefetch`."""
