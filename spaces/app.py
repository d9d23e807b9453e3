"""The web app as a Hugging Face Space. It is public, so users can choose registered models only."""

import os

from midway_hub.app.clips import Limits
from midway_hub.app.server import PageOptions, serve
from midway_hub.models.running.devices import choose_device

if __name__ == "__main__":
    serve(
        PageOptions(
            model=os.environ.get("MIDWAY_MODEL") or None,
            device=choose_device(None),
            any_model=False,
            limits=Limits(megabytes=50, seconds=20),
        ),
        host="0.0.0.0",
        port=int(os.environ.get("PORT", "7860")),
        token=False,
    )
