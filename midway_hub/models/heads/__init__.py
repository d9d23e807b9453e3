"""The heads for flow and segmentation, by their `kind`.

Flow:
    dpt            the paper's; reads the encoder, and the dynamics or a pair decoder; tiles large frames
    correlation    matching and recurrent updates, after RAFT and PWC-Net; reads pixels, the encoder and any dynamics
    all_pairs      all-pairs matching of small cells, iterations that choose among hypotheses, then variational
                   refinement; reads pixels, and optionally the encoder and warping dynamics
    pyramid        coarse-to-fine matching of pixels, in superseded checkpoints
    affine         `pyramid` with global matching and affine attention, likewise
    raft_small     torchvision's RAFT-small, as a baseline

Segmentation:
    linear         the paper's linear layer, on encoder blocks or backward features
    upernet        the paper's UperNet, on four encoder blocks, and on pixels with `neck: spatial_prior`
    guided         an MLP on patch features, with upsampling guided by the image

A segmentation head answers with any partition of its classes, a `ClassSet`. The probabilities of a group are summed
before they are upsampled. A user's list selects after upsampling, because small objects would otherwise lose to
`other`.
"""
