# PooDLe on the Venice video of Walking Tours: pairs half a second apart, larger crops.
base: paper/poodle_bdd_r50
description: PooDLe, ResNet-50, Walking Tours Venice, 20 epochs of a 300-epoch schedule
epochs: 20
method:
  planned: 15
data:
  source: frames
  pattern: "*"
  gap: {frames: [15, 15]}   # at 30 frames per second
views: {area: [0.65, 1.0]}
