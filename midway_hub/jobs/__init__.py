"""Jobs over many inputs, which resume after an interruption and can be shared by several processes."""
