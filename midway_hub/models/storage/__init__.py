"""Between a network and its files: what `from_pretrained`, `save_pretrained` and `push_to_hub` call.

resolving, composition    a name or path becomes a checked local folder
loading, saving           that folder becomes a network, and back
arguments                 those of `from_pretrained`, checked
from_encoder, untrained   a network around an encoder alone; one without weights
load_report               where the weights came from, and what the model was like then
states, weight_checks     what files store; refusing weights that do not fit
parts, attaching          heads as files of their own; between those files and a network
own_classes               `id2label` and `num_labels`
convert, authors          the authors' `.pth` files
cards, markdown, upload   model cards, and uploading a folder to the Hub
"""
