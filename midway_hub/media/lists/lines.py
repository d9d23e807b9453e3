"""Lists without a header, in which each line has a path that a label may follow."""

import re
from collections.abc import Callable, Sequence
from pathlib import Path

from midway_hub._utils.messages import shown
from midway_hub.media import finding
from midway_hub.media.lists.paths import COMMENT
from midway_hub.media.lists.rows import ClipList, ListedClip

_EXTENSIONS = "|".join(map(re.escape, (*finding.VIDEO_SUFFIXES, *finding.IMAGE_SUFFIXES)))
FILE_AND_REST = re.compile(rf"(.+(?:{_EXTENSIONS})[\"'”’]?)([\s,;|].*)?", re.IGNORECASE)
_FOLDER_AND_REST = re.compile(r"(.+?)(\s*[\t,;|].*|\s+(?:\d+\s+)?\d+)")
_OTHER_HEADER = re.compile(r'"?([a-z_ ]+)"?[\t,;|] *"?(labels?|class|(label|class)[_ ](name|id))"?\W*', re.IGNORECASE)
_DELIMITER = re.compile(r"\s*?([\t,;|])")
_FRAME_COUNT_AND_LABEL = re.compile(r"\d+\s+(\d+)")
_NUMBER = r"[+-]?\.?\d[\d.:]*"
_MORE_COLUMNS = re.compile(
    rf"^{_NUMBER}[\s,]+{_NUMBER}([\s,]|$)"  # two numbers before the label,
    rf"|[\s,]{_NUMBER}[\s,]+{_NUMBER}$"  # or after it
    rf"|^\d+[.:][\d.:]+-{_NUMBER}"  # as in `1.5-3.0 wave`
    r"|^[^][(){}]*,\S"  # as in `wave,train`, unlike a comma in a sentence or in a list of classes
)
_REMARK = re.compile(r"(^|\s)#.*")

type IsClip = Callable[[str], object]
"""Says whether a text is the path of a known clip. It settles lines such as `take 2`, which may end with a label."""


def parse_plain(lines: Sequence[str], listing: Path, is_clip: IsClip) -> ClipList:
    """Parse the lines of the file `listing`.

    Raises:
        ValueError: A path is followed by more than a label.
    """
    numbered = [(line, text) for line, text in enumerate(lines, start=1) if text.strip()]
    if numbered and (header := _OTHER_HEADER.fullmatch(numbered[0][1])) and not is_clip(header[1]):
        del numbered[0]  # such as `id,label`, whose first title is none of `PATH_COLUMNS`

    entries = []  # each clip, with the text that follows its path
    comments = 0
    for row, (line, text) in enumerate(numbered):
        path, rest = (text, "") if is_clip(text) else _split(text, is_clip)
        if text.lstrip().startswith(COMMENT) and not is_clip(path):
            comments += 1
        elif text.strip(" \t,;|\x1a"):
            entries.append((ListedClip(line, row, path), rest))

    # A few missing names such as `take 2` do not make a list labelled.
    labelled = [clip.path for clip, rest in entries if _trimmed(rest)]
    if 2 * len(labelled) < len(entries) and not any(map(finding.kind_of, labelled)):
        clips = [clip._replace(path=lines[clip.line - 1]) for clip, _ in entries]
        return ClipList(listing, clips, has_only_paths=True, comments=comments)
    clips = [_with_label(clip, rest, listing) for clip, rest in entries]
    return ClipList(listing, clips, label_columns=["label"], comments=comments)


def _split(text: str, is_clip: IsClip) -> tuple[str, str]:
    """Split a line into a path and the rest, which begins with the delimiter. Both may contain spaces."""
    text = text.strip()
    match = FILE_AND_REST.fullmatch(text)
    if match is None:
        for gap in reversed([*re.finditer(r"[\s,;|]+", text)]):
            if is_clip(text[: gap.start()]):
                return text[: gap.start()], text[gap.start() :]
        match = _FOLDER_AND_REST.fullmatch(text)
    return (text, "") if match is None else (match[1], match[2] or "")


def _trimmed(rest: str) -> str:
    """Remove the delimiters and a comment from around a label."""
    return _REMARK.sub("", rest.lstrip(" \t,;|")).strip(" \t,;|")


def _with_label(clip: ListedClip, rest: str, listing: Path) -> ListedClip:
    """Add the label in what follows a clip's path. The number of its frames may precede the label of a folder."""
    label = _trimmed(rest)
    if len(label) > 1 and label[0] == label[-1] == '"' and '"' not in label[1:-1]:
        return clip._replace(labels=(label[1:-1],))
    if (counted := _FRAME_COUNT_AND_LABEL.fullmatch(label)) and not finding.kind_of(clip.path):
        return clip._replace(labels=(counted[1],), has_frame_count=True)

    delimiter = match[1] if (match := _DELIMITER.match(rest)) else "\t"  # a label may contain spaces
    if delimiter in label or _MORE_COLUMNS.search(label):
        raise ValueError(
            f"{listing}, line {clip.line}: expected one label after {clip.path}, got {shown(label)}; for more columns, "
            "add a header such as path,label,split or path,time_start,time_end,label"
        )
    return clip._replace(labels=(label,))
