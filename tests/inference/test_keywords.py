import typing

import pytest

import midway_hub as mh


@pytest.mark.parametrize("task", ["flow", "segment", "track", "propagate", "segment_motion", "embed", "motion"])
def test_overloads_list_every_option(task):
    function = getattr(mh, task)
    options = {name: function.__annotations__[name] for name in function.__kwdefaults__ if name != "stream"}
    listed = [typing.get_args(each.__annotations__["options"])[0] for each in typing.get_overloads(function)]
    assert [each.__annotations__ for each in listed] == [options, options]
