"""Heads that are stored apart from a network, and the classes that a loaded head gets.

parts, attaching            heads as files of their own; between those files and a network
composition                 registered checkpoints that consist of a base and such heads
default_heads, head_hint    the heads of checkpoints that have none; the advice for a missing head
own_classes                 `id2label` and `num_labels`
"""
