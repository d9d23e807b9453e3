"""The start frame that takes clicks."""

import base64
import io
import re

import numpy as np
import pytest
from app_frames import SIZE
from PIL import Image

from midway_hub.app import pickers


def pixels_of(html):
    (encoded,) = re.findall(r"base64,([^\"]+)", html)
    return np.asarray(Image.open(io.BytesIO(base64.b64decode(encoded))), int)


@pytest.mark.parametrize("point", [(0.25, 0.75), (0.7, 0.4)])
def test_the_query_is_marked(session, point):
    session.put_place(point)
    html = pickers.draw_query(session)
    change = np.abs(pixels_of(html) - pixels_of(pickers.draw_objects(session))).max(2)
    x, y = np.multiply(point, SIZE).astype(int)
    assert change[y, x] > 50
    assert np.median(change) < 5
    assert "mw-picker" in html


def test_a_point_is_added_once(session):
    for point in [(0.2, 0.2), (0.2, 0.2), (0.6, 0.2), (0.2, 0.2)]:
        pickers.add_point(session, point)
    assert session.points.current == ((0.2, 0.2), (0.6, 0.2))
