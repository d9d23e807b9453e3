"""Convert the authors' `.pth` files: `authors` reads them, and `convert` writes a checkpoint's folder."""
