"""`python -m midway_hub`: the same as `midway-hub`."""

from midway_hub.cli import main

if __name__ == "__main__":
    main()
