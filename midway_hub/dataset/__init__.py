"""`FeatureDataset`: stored features and motion latents as a torch dataset.

feature_dataset     the dataset, and its windows
arrays              which arrays its items have, and whether the files agree on them
timelines           the warning that videos differ in their time steps
tables, labels      the file of each row of a table; classes
batches             padding and masks
networks            checking a network, and extracting a new video. Only this imports model code, on first use.
"""
