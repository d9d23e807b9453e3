"""The Midway Network: encoder, dynamics, and the network that joins them.

The network:
    network                  `MidwayNetwork`, whose methods call the functions of the other modules
    pretrained               its base class, with `from_pretrained` and `save_pretrained`
    encoders/, dynamics/     the two parts of the paper's model
    heads/, layers/          the heads for flow and segmentation; building blocks
    frames, pair_decoder     one encoder pass that all parts share; CroCo's decoder
    rules                    validation of configurations

What `checkpoints/` needs of a network to load and save it:
    load_report              where the weights came from
    states, weight_checks    what files store; refusing weights that do not fit
    parts                    heads as files of their own
    own_classes              `id2label` and `num_labels`
    cache, global_state      keeping loaded networks; what transformers changes while it loads

Running it:
    features                                           tokens in the layouts of this package, timm and DINOv2
    flow_inference, segmentation_inference, windows    heads on frames of any size
    flow_stream                                        flow between the frames of a video
    default_heads, head_hint                           what stands in for a missing head
    auxiliary, pixel_flow                              the small networks that the video tasks run beside it
    flow_peers                                         the flow of other libraries
    devices, precision, compilation                    where and how it computes
    trainable                                          which weights are trained

Interfaces of other libraries:
    backbone, semantic_segmentation
"""
