"""Tests of the HTML report of a run."""

import json
import math
import re
from datetime import UTC, datetime, timedelta
from html.parser import HTMLParser

import numpy as np
import pytest
from PIL import Image
from run_folders import CONFIG, RUN, metrics, write_run

from midway_hub.training.report import write_report
from midway_hub.training.report.plots import Curve, Plot, make_plots, running_mean
from midway_hub.training.report.record import read_run

FEW = [{"step": 10, "dynamics_8": 1.5}, {"step": 20, "dynamics_8": 1.0}]  # every plot takes its time to draw


class Balanced(HTMLParser):
    """Fails on tags that are not closed in order; collects what is read aloud and what is fetched."""

    VOID = ("meta", "img")

    def __init__(self):
        super().__init__()
        self.open, self.text, self.links, self.tags = [], [], [], []

    def handle_starttag(self, tag, attributes):
        self.tags.append(tag)
        self.links += [value for name, value in attributes if name in ("src", "href")]
        if tag not in self.VOID:
            self.open.append(tag)

    def handle_startendtag(self, tag, attributes):
        self.tags.append(tag)

    def handle_endtag(self, tag):
        assert self.open.pop() == tag

    def handle_data(self, data):
        if self.open and self.open[-1] != "style":
            self.text.append(data)


def read(page):
    parser = Balanced()
    parser.feed(page.read_text(encoding="utf-8"))
    assert parser.open == []
    return parser


@pytest.fixture(scope="module")
def report(tmp_path_factory):
    """The page of a finished run with one sample image."""
    run = write_run(tmp_path_factory.mktemp("runs") / "run")
    (run / "samples").mkdir()
    Image.new("RGB", (8, 8)).save(run / "samples" / "pairs.png")
    page = write_report(run)
    assert page == run / "report.html"
    return page


@pytest.mark.whole
def test_report_is_self_contained(report):
    parser = read(report)
    assert "script" not in parser.tags
    assert "link" not in parser.tags
    assert all(link.startswith(("#", "data:image/jpeg;base64,")) for link in parser.links)
    assert not re.search(r"url\((?!#)|https?://", re.sub(r"xmlns(:\w+)?=\S+", "", report.read_text()))


def test_report_shows_the_run_details(report):
    text = " ".join(read(report).text)
    for said in (
        "finished",
        "step 100 of 100",
        "paper/bdd_vits",
        "2 x cpu (x86_64)",
        "2,000",  # 100 steps of 4 visits with 5 pairs
        "clip_student_only",
        "too short: it has 3 frames",
        "not finite",
        "node1",
        "copy_error_8",
        "coarse flow: epe",
        "level_8",
        "3.25",
        "method.head.prototypes",
    ):
        assert said in text, said
    assert "lr_counts_repeats" not in text.split("Settings")[1].split("Data")[0]


def test_derived_quantities_show_their_reasons(tmp_path):
    run = write_run(tmp_path / "run", lines=FEW)
    (run / "derived.json").write_text(json.dumps([{"name": "steps", "value": 100, "reason": "2 epochs x 50"}]))
    text = " ".join(read(write_report(run)).text)
    assert "Training plan" in text
    assert "2 epochs x 50" in text


def test_report_of_a_run_without_metrics(tmp_path):
    run = write_run(tmp_path / "run", run={"state": "running"}, data=None, lines=[])
    parser = read(write_report(run))
    assert "svg" not in parser.tags
    assert "Nothing has been logged" in " ".join(parser.text)
    assert "data.json is missing" in " ".join(parser.text)


def test_corrupt_files_are_reported(tmp_path):
    run = write_run(tmp_path / "run", lines=FEW)
    with (run / "metrics.jsonl").open("a") as lines:
        lines.write('{"step": 11')
    (run / "run.json").write_text('{"state": "runn')
    text = " ".join(read(write_report(run)).text)
    assert "metrics.jsonl: unreadable lines: 1" in text
    assert "run.json cannot be read" in text
    assert "dynamics_8" in text


def test_non_run_folder_is_rejected(tmp_path):
    with pytest.raises(FileNotFoundError, match=r"neither run\.json nor config\.yaml"):
        write_report(tmp_path)


def test_run_contents_are_escaped(tmp_path):
    evil = "<script>alert('x')</script>\"&"
    config = {**CONFIG, "recipe": evil, "compat": {evil: True}}
    run = {**RUN, "state": evil, "error": evil, "incidents": [{"kind": evil, "step": 60, "why": [{evil: evil}]}]}
    lines = [{"step": 10, f"{evil}/x": 1.0, evil: 2.0}, {"step": 60, evil: 1.0}]
    data = {"fingerprint": {evil: evil}, "rejected": [{"file": evil, "reason": evil}]}
    folder = write_run(tmp_path / "run", config=config, run=run, data=data, lines=lines)
    page = write_report(folder, sheets={evil: np.zeros((4, 4, 3), np.uint8)})
    assert "<script" not in page.read_text()
    assert "script" not in read(page).tags


def test_stale_heartbeat_warns(tmp_path):
    def page(minutes):
        beat = (datetime.now(UTC) - timedelta(minutes=minutes)).isoformat("T", "seconds")
        run = {**RUN, "state": "running", "heartbeat": {"time": beat, "step": 50}}
        return " ".join(read(write_report(write_run(tmp_path / str(minutes), run=run, lines=[]))).text)

    assert "last heartbeat was 30 minutes" in page(30)
    assert "last heartbeat was" not in page(1)


def test_repeated_steps_count_once(tmp_path):
    lines = [{"step": 10, "loss": 1.0}, {"step": 20, "loss": 2.0}, {"step": 20, "loss": 3.0}, {"step": 30, "loss": 4.0}]
    record = read_run(write_run(tmp_path / "run", lines=lines))
    assert record.steps == [10, 20, 30]
    assert record.series["loss"] == [1.0, 3.0, 4.0]


def test_non_finite_values_are_dropped(tmp_path):
    lines = [{"step": 1, "loss": 1.0}, {"step": 2, "loss": None}, {"step": 3, "loss": 3.0}]
    run = write_run(tmp_path / "run", lines=lines)
    (curve,) = make_plots(read_run(run))["Losses"][0].curves
    assert (curve.steps.tolist(), curve.values.tolist()) == ([1, 3], [1.0, 3.0])
    read(write_report(run))


def test_level_and_copy_error_share_a_plot(tmp_path):
    plots = {plot.title: plot for plot in make_plots(read_run(write_run(tmp_path / "run")))["Losses"]}
    assert [curve.name for curve in plots["Dynamics, level 8"].curves] == ["dynamics_8", "copy_error_8"]


def test_dino_plot_marks_collapse(tmp_path):
    plots = {plot.title: plot for plot in make_plots(read_run(write_run(tmp_path / "run")))["Losses"]}
    assert plots["DINO"].reference == ("collapse: ln(256)", math.log(256))
    assert plots["Total"].reference is None


def test_weighted_dino_loss_has_its_own_scale(tmp_path):
    config = CONFIG | {"method": {"dino_weight": 0.5, "head": {"prototypes": 256}}}
    run = write_run(tmp_path / "run", config=config, lines=[{"step": 1, "dino": 2.0, "teacher_entropy": 3.0}])
    references = {plot.curves[0].name: plot.reference[1] for plot in make_plots(read_run(run))["Losses"]}
    assert references == {"dino": 0.5 * math.log(256), "teacher_entropy": math.log(256)}


def test_probe_variants_share_a_plot(tmp_path):
    (plot,) = make_plots(read_run(write_run(tmp_path / "run")))["Probes"]
    assert plot.title == "coarse flow: epe"
    assert [curve.label for curve in plot.curves] == ["level_8", "zero"]


def test_events_are_marked_in_every_plot(report):
    page = report.read_text()
    plots = page.count("<svg")
    assert plots > 5
    assert page.count("<title>resumed: step 40<") == page.count("<title>not finite: step 60<") == plots


def test_every_metric_is_drawn_exactly_once(tmp_path):
    names = [name for line in metrics() for name in line if name not in ("step", "epoch", "time")]
    sections = make_plots(read_run(write_run(tmp_path / "run")))
    drawn = [curve.name for plots in sections.values() for plot in plots for curve in plot.curves]
    assert sorted(drawn) == sorted(set(names))


def test_long_series_is_compact_and_keeps_peaks():
    steps, values = np.arange(10_000), np.random.default_rng(0).normal(size=10_000)
    values[4321] = 100.0
    svg = Plot("noise", [Curve("noise", "noise", steps, values, None)], logarithmic=False).draw({})
    heights = [float(y) for y in re.findall(r"^L [\d.]+ ([\d.]+)", max(svg.split("<path"), key=len), re.MULTILINE)]
    assert len(svg) < 50_000
    assert min(heights) < 0.2 * np.median(heights)


def test_running_mean_weighs_by_distance():
    weights = [math.exp(-distance / 2) for distance in range(3)]
    wanted = (4.0 * weights[0] + 1.0 * weights[1] + 3.0 * weights[2]) / sum(weights)
    means = running_mean([3.0, 1.0, 4.0], window=2)
    assert (means[0], means[2]) == (3.0, pytest.approx(wanted))


def test_out_overwrites_an_existing_file(tmp_path):
    run, out = write_run(tmp_path / "run", lines=FEW), tmp_path / "page.html"
    out.write_text("old")
    assert write_report(run, out=out) == out
    assert "finished" in out.read_text()
    assert sorted(path.name for path in tmp_path.iterdir()) == ["page.html", "run"]


def test_empty_sections_are_left_out(report):
    page = report.read_text()
    assert 'id="samples"' in page
    assert "predictions" not in page.lower()


def test_broken_image_is_named(tmp_path):
    (tmp_path / "broken.png").write_text("no image")
    page = write_report(write_run(tmp_path / "run", lines=[]), sheets={"samples": tmp_path / "broken.png"}).read_text()
    assert "broken.png" in page
    assert "<img" not in page
    assert str(tmp_path) not in page


def test_class_ids_are_not_hidden_as_paths(tmp_path):
    classes = ["/m/01g317", "/m/0k4j"]
    config = {**CONFIG, "data": {"root": "/home/jane/labels", "options": {"classes": classes}}}
    data = {"fingerprint": {"classes": classes}}
    page = write_report(write_run(tmp_path / "run", config=config, data=data, lines=[])).read_text(encoding="utf-8")
    assert page.count("<td>/m/01g317, /m/0k4j</td>") == 2
    assert "<td>PATH/labels</td>" in page
    assert "jane" not in page
