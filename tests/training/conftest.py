"""Fixtures of the training tests."""

from unittest.mock import patch

import pytest
from markupsafe import Markup


@pytest.fixture(scope="module", autouse=True)
def _reports_without_plots(request):
    """Leave the plots out of reports, except in the tests of `report/`: they take as long as the rest of a tiny run."""
    if request.path.parent.name == "report":
        yield
        return
    with patch("midway_hub.training.report.page.draw", lambda plot, events=None: Markup()):
        yield
