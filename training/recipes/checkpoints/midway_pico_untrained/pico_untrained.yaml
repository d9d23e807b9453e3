# Seeded random weights of the bundled architecture: nothing is trained. They let everything run offline and serve as
# the starting point that trained weights are compared with.
#   python -m midway_hub.training init pico_untrained -o OUT
kind: init
model: midway_pico_untrained
seed: 0
dtype: float16
