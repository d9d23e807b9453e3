# Not the paper's: its mixture and start, with a correlation head instead of the DPT. The head starts from scratch and learns at
# RAFT's rate (Teed and Deng 2020), the rest at the paper's. Crops are matched at their own size, larger frames at half of
# theirs (`first: coarse`), which is about that of the crops. Say where the data is as for paper/flow_vits.
kind: flow
base: paper/flow_mixture
description: optical flow as in paper/flow_vits, with a recurrent correlation head
task:
  head: {kind: correlation, updates: 12, hidden_dim: 96, context_dim: 96, motion_dim: 96, encoder_side: 320, first: coarse}
  dynamics_weight: 1.0        # keeps the dense prediction, and with it heatmaps and tracks
  warm_start: 0.2
  optimization: {lr: 4.0e-4, body_scale: 0.05, weight_decay: 1.0e-4, clip: 1.0}
engine: {precision: bf16}
