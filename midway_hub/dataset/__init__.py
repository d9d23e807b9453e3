"""`FeatureDataset`: stored features and motion latents as a torch dataset.

feature_dataset     the dataset, and its windows
videos              which videos and intervals it has, and their labels
tables, matching    the rows of a table; the file of each row
intervals           the stored rows of a row's interval
classes             the index of each label
arrays              which arrays its items have, and whether the files agree on them
timelines           the warning that videos differ in their time steps
batches             padding and masks
extractor, networks the item of a new video; checking a network. Only these import model code.
"""
