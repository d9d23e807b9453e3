"""Run notebooks from top to bottom, each in a kernel and an empty folder of its own, and keep what they show.

    python examples/run.py                        # all of them
    python examples/run.py examples/flow.ipynb    # one

Tests run them, too, and compare what they show with what is stored.
"""

import base64
import io
import os
import sys
import tempfile
from pathlib import Path
from typing import Any

import nbformat
from nbclient import NotebookClient
from PIL import Image

HERE = Path(__file__).resolve().parent
PLAIN = {"TTY_COMPATIBLE": "0", "COLUMNS": "110", "PYTHONWARNINGS": "ignore:IProgress"}
"""Lines in place of bars that move, which no stored output can show."""


def run(path: Path) -> Any:
    """Run a notebook; commands in it are those installed beside this Python.

    Returns:
        The notebook with its new outputs.

    Raises:
        nbclient.exceptions.CellExecutionError: A cell failed.
    """
    notebook = nbformat.read(path, as_version=4)
    commands = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    with tempfile.TemporaryDirectory() as folder:
        client = NotebookClient(
            notebook, timeout=None, record_timing=False, coalesce_streams=True, resources={"metadata": {"path": folder}}
        )
        client.execute(env=os.environ | {"PATH": commands} | PLAIN)
    for cell in (cell for cell in notebook.cells if cell.cell_type == "code"):
        cell.outputs = [_small(output) for output in cell.outputs]
    return notebook


def _small(output: Any) -> Any:
    """Keep a picture as JPEG alone, which is a tenth of the size."""
    data = output.get("data", {})
    if "image/png" in data:
        picture, jpeg = Image.open(io.BytesIO(base64.b64decode(data.pop("image/png")))), io.BytesIO()
        picture.convert("RGB").save(jpeg, "jpeg", quality=85, optimize=True)
        data["image/jpeg"] = base64.b64encode(jpeg.getvalue()).decode()
        data.pop("text/plain", None)
    return output


def main() -> None:
    for path in [Path(name) for name in sys.argv[1:]] or sorted(HERE.glob("*.ipynb")):
        print(path.name, flush=True)
        nbformat.write(run(path), path)


if __name__ == "__main__":
    main()
