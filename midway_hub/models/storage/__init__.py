"""Between a network and its files: what `from_pretrained`, `save_pretrained` and `push_to_hub` call.

arguments                 those of `from_pretrained`, checked
resolving                 a name or path becomes a checked local folder
loading, saving           that folder becomes a network, and back
stored_encoders           the weights that transformers does not load; `alignment` copies mapped ones
finishing                 the caller's heads, device, classes and adapter
from_encoder, untrained   a network around an encoder alone; one without weights
adapters                  PEFT adapters, and the settings that they were trained with
load_report, identity     where the weights came from; the digests that outputs record
states, wrappers          what files store of a state dict, and under which keys
weight_checks             refusing weights that do not fit

heads/          heads as files of their own, default heads, and the classes of a head
conversion/     the authors' `.pth` files
sharing/        model cards, and uploading a folder to the Hub
"""
