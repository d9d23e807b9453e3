"""Features that do not beat the defaults on real footage; docs/experimental.md describes them."""
