"""What earlier releases stored, and how it is read today. Each module is imported only when it is needed."""
