"""The Midway Network: encoder, dynamics, and the network that joins them.

config, rules       the architecture's hyperparameters, and their validation
network             `MidwayNetwork`, whose methods call the functions of `running/`
pretrained          its base class, whose `from_pretrained` and `save_pretrained` call those of `storage/`
outputs             what it returns
provenance          what features and latents record of how they were made
trainable           which of its weights are trained
motion_segmenter    a small separate model that finds moving objects

encoders/, dynamics/    the two parts of the paper's model
heads/, layers/         the heads for flow and segmentation; building blocks
processing/             frames become model input, and outputs regain the original size
running/                encoded frames, and dynamics and heads on frames of any size
storage/                loading and saving; heads as files, conversion and sharing
auto/                   transformers' Auto classes and pipelines
"""
