"""The bound on huggingface_hub's waits for a busy Hub."""

from importlib import import_module

import pytest
from huggingface_hub import get_session
from huggingface_hub.errors import HfHubHTTPError

from midway_hub.hub.connection import _charge_wait, limited_waits


def test_short_waits_share_one_budget():
    http = import_module(type(get_session()).__module__.partition(".")[0])  # httpx, or httpx2 from huggingface_hub 2 on
    request = http.Request("HEAD", "http://127.0.0.1/org/tiny")
    answer = http.Response(429, headers={"Retry-After": "9"}, request=request)
    with limited_waits(25):
        _charge_wait(answer)
        _charge_wait(answer)
        with pytest.raises(HfHubHTTPError):
            _charge_wait(answer)
    _charge_wait(answer)  # outside the block, there is no limit
    assert get_session().event_hooks["response"].count(_charge_wait) == 1
