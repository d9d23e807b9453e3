"""Evaluation: metrics, published protocols, baselines, and a loop that resumes after an interruption."""
