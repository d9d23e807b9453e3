"""Why weights could not be loaded."""


class WeightsError(OSError):
    """Weights could not be obtained."""


class WeightsNotFoundError(WeightsError, FileNotFoundError):
    """There is no such path, repository, revision or file, or it is not in the cache while offline."""


class WeightsAccessError(WeightsError, PermissionError):
    """The repository is gated, private or disabled for this user."""


class WeightsUnavailableError(WeightsError, ConnectionError):
    """The Hub could not be reached, or its response was unusable."""


class CorruptWeightsError(WeightsError, ValueError):
    """A file is truncated, damaged, or not what was published."""


class MissingFromRepositoryError(WeightsNotFoundError):
    """The repository is known not to contain the file."""


class FallbackWarning(UserWarning):
    """The default model could not be downloaded, so points are tracked with the bundled flow model instead."""


NOT_DOWNLOADED = (WeightsNotFoundError, WeightsAccessError, WeightsUnavailableError)
"""The errors after which another source may be tried. A damaged file is always reported."""
