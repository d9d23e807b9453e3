"""Training runs built from recipes: pretraining, finetuning, chains of runs, and cluster jobs."""
