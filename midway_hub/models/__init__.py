"""The Midway Network: encoder, dynamics, and the network that joins them.

The network:
    network, base            `MidwayNetwork`'s methods; its constructor and parts
    module                   what all models share as modules of transformers
    encoders/, dynamics/     the two parts of the paper's model
    heads/, layers/          the heads for flow and segmentation; building blocks
    frames, pair_decoder     one encoder pass that all parts share; CroCo's decoder
    rules                    validation of configurations

Loading and saving:
    pretrained               `from_pretrained` and `save_pretrained`
    load_options             their arguments
    load_report              where the weights came from
    states, weight_checks    what files store; refusing weights that do not fit
    parts                    heads as files of their own
    storage/                 conversion, composition, cards and uploads
    auto, cache, untrained   loading without naming a class; keeping networks; `pretrained=False`
    global_state             what transformers changes while it loads

Running it:
    flow_inference, segmentation_inference, windows    heads on frames of any size
    default_heads, head_hint                           what stands in for a missing head
    auxiliary, pixel_flow                              the small networks that the video tasks run beside it
    flow_peers                                         the flow of other libraries
    devices, precision, compilation                    where and how it computes
    training_api                                       single passes, for training and export

Interfaces of other libraries:
    timm_api, backbone, semantic_segmentation
"""
