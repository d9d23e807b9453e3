"""What all tasks share: reading inputs, choosing a model, and the base classes of results."""
