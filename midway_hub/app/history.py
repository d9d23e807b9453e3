"""A value whose changes a user of the web app can undo."""

from collections import deque

MAX_UNDO = 20  # changes that are kept; each can keep a mask of the frame's size in memory


class History[Value]:
    """An immutable value, `current`, and those before it."""

    def __init__(self, value: Value) -> None:
        self.current = value
        self._earlier: deque[Value] = deque(maxlen=MAX_UNDO)

    def change(self, value: Value) -> None:
        """Replace the value. An equal one is no change, and so takes no step of `undo`."""
        if value != self.current:
            self._earlier.append(self.current)
            self.current = value

    def undo(self) -> None:
        """Take back the last change.

        Raises:
            ValueError: There is none.
        """
        if not self._earlier:
            raise ValueError("There is nothing to undo.")
        self.current = self._earlier.pop()
