"""Between a network and its files.

resolving, composition    a name or path becomes a checked local folder
loading, saving           that folder becomes a network, and back; `untrained` builds one without weights
convert, authors          the authors' `.pth` files; `pickles` converts those of this package
cards, markdown           model cards
upload, publishing        one folder to the Hub; all of this project's checkpoints
verify, prediction        testing a checkpoint on this machine
"""

from midway_hub.checkpoints.resolving import resolve
from midway_hub.checkpoints.upload import push_folder

__all__ = ["push_folder", "resolve"]
