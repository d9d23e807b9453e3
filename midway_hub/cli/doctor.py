"""The `doctor` command."""

from midway_hub._utils import console
from midway_hub.cli.options import Json
from midway_hub.cli.results import labelled

SECTIONS = {
    "versions": "Versions",
    "devices": "Devices",
    "readers": "Video readers",
    "cache": "Download cache",
    "would_use": "Defaults on this machine",
}


def doctor(as_json: Json = False) -> None:
    """Check the installation and suggest fixes.

    Shows versions, devices, video readers and the download cache.

    Examples:
      midway-hub doctor
    """
    from midway_hub.cli.installation import examine

    report = examine()
    if as_json:
        console.print_json(report)
        return
    for section, title in SECTIONS.items():
        console.facts(labelled(report[section]), title=title)
    for advice in report["advice"]:
        console.warning(advice)
