"""What results say about classes that are absent, and about the frames that their commands cover."""

import re
from dataclasses import replace

import numpy as np
import pytest
from tiny_networks import make_minimal_net

import midway_hub as mh
from midway_hub._utils.progress import no_progress
from midway_hub.app import html, results
from midway_hub.app.session import Model

pytestmark = pytest.mark.usefixtures("small_inputs")


@pytest.fixture
def only_road(session, monkeypatch):
    """A session whose model finds a road in the upper half of a frame, and no other class that is chosen."""
    colours = ((1, 1, 1), (2, 2, 2), (3, 3, 3))
    head = {"classes": ("ground", "<air>"), "palette": colours[:2], "fine_groups": (0, 0, 1)}
    head |= {"fine_classes": ("road", "tree", "sky"), "fine_palette": colours}
    session.use(Model("mine", make_minimal_net(segmentation_head=head)))
    session.choose_frames(3, 1)
    segment = mh.segment

    def find_road(*arguments, **options):
        result = segment(*arguments, **options)
        label_of = {name: label for label, name in result.names.items()}
        labels = np.full_like(result.labels, label_of["other"])
        labels[: len(labels) // 2] = label_of.get("road", label_of["other"])
        return replace(result, labels=labels)

    monkeypatch.setattr(mh, "segment", find_road)
    return session


@pytest.mark.parametrize(
    ("names", "absent"),
    [
        (["tree"], ["tree"]),
        (["tree", "<air>"], ["tree or &lt;air&gt;"]),
        (["road", "sky"], ["sky"]),
        (["road"], []),
        (["ground", "road"], []),  # the road is ground
    ],
)
def test_absent_classes_are_named(only_road, names, absent):
    page = results.segmentation(only_road, no_progress, 0.6, names=names)
    assert re.findall(r"No (.*?) in frame 3", page) == absent
    assert ("cutout.png" in page) == ("road 50%" in page) == ("road" in names)
    assert "other 100%" not in page
    assert "--classes" in page


def heading_of(page):
    (heading,) = re.findall(r">([^<]*), run:", page)
    return heading


def test_headings_name_what_commands_cover(session, picture):
    session.choose_frames(2, 1)
    session.choose_distance(4)
    assert "frames 2 and 6" in heading_of(results.correspondence(session, no_progress))
    assert "whole clip" in heading_of(results.features(session, no_progress, 2, 2))
    session.open_uploaded([picture("a.png"), picture("b.png")], no_progress)
    assert "two images" in heading_of(results.features(session, no_progress, 2, 2))


def test_commands_have_a_copy_button():
    assert re.search(r'<code>a\nb</code></pre><button [^>]*class="mw-copy"', html.commands(["a", "b"]))
    assert html.commands([]) == ""
