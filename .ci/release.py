"""The steps of a release that are more than one command. The Makefile calls them; see docs/releasing.md."""

import argparse
import re
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Callable
from functools import partial
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
PLACEHOLDER = "/".join(("org", "midway"))  # in two parts, so that searching for it finds only what is unset
ORGANISATION_FILE = ROOT / "midway_hub/hub/completed.py"
ORGANISATION_LINE = re.compile(r'^ORGANISATION = "(.*?)"', re.MULTILINE)
TEXT_SUFFIXES = (".cff", ".ipynb", ".md", ".py", ".toml", ".txt", ".yml")
UNCONFIGURED = (".ci", "tests")  # folders whose examples of repositories stay as they are
OURS = "ours"  # the group of the checkpoints that need none of the authors' files
RETRY_WAITS = (10, 60)  # seconds


def current_repository() -> str:
    """Return the `owner/name` of the repository on GitHub, as pyproject.toml has it."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    return project["urls"]["Repository"].removeprefix("https://github.com/")


def current_organisation() -> str:
    """Return the organisation on the Hugging Face Hub; empty if none is set."""
    return ORGANISATION_LINE.findall(ORGANISATION_FILE.read_text(encoding="utf-8"))[0]


def configure(repository: str, organisation: str) -> None:
    """Write the repository and the organisation into every file that names them. It can be run again."""
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9-]*/\w[\w.-]*(?<![.-])", repository, re.ASCII):
        sys.exit(f"REPOSITORY must be OWNER/NAME on GitHub, such as my-lab/midway; got {repository!r}")
    if not re.fullmatch(r"\w[\w.-]*", organisation, re.ASCII):
        sys.exit(f"ORGANISATION must be a name on the Hugging Face Hub, such as my-lab; got {organisation!r}")

    # Only after a quote or the host, because the name may also be that of a Hub repository or of a folder
    old = re.compile(rf'(?:(?<=")|(?<=github\.com/)){re.escape(current_repository())}(?![\w-]|\.\w)')
    tracked = subprocess.check_output(["git", "ls-files", "-z"], cwd=ROOT, encoding="utf-8").split("\0")
    for path in (ROOT / name for name in tracked if Path(name).suffix in TEXT_SUFFIXES):
        if path.relative_to(ROOT).parts[0] in UNCONFIGURED or not path.is_file():
            continue
        text = path.read_bytes().decode()
        changed = old.sub(repository, text)
        if path == ORGANISATION_FILE:
            changed = ORGANISATION_LINE.sub(f'ORGANISATION = "{organisation}"', changed)
        if changed != text:
            path.write_bytes(changed.encode())
            print(f"changed {path.relative_to(ROOT).as_posix()}")
    print(f"The repository is {repository}, and the organisation is {organisation}. Commit these changes.")


def check(tag: str) -> None:
    """Exit with a list of what has to be done before this tag can be released."""
    version = re.findall(r'__version__ = "(.+)"', _read("midway_hub/_utils/version.py"))[0]
    problems = []
    if current_repository() == PLACEHOLDER or not current_organisation():
        problems.append("run `make configure REPOSITORY=OWNER/NAME ORGANISATION=NAME`, and commit the result")
    if tag != f"v{version}":
        problems.append(f"the tag is {tag!r}, but midway_hub/_utils/version.py makes it 'v{version}'")
    if f"\nversion: {version}\n" not in _read("CITATION.cff"):
        problems.append(f"CITATION.cff needs the line `version: {version}`")
    if re.findall(r"^## (.+)", _read("CHANGELOG.md"), re.MULTILINE)[0] != version:
        problems.append(f"the first section of CHANGELOG.md must be `## {version}`")
    if problems:
        sys.exit("\n".join(["This cannot be released yet:", *(f"- {problem}" for problem in problems)]))
    print(f"{tag} goes to {current_repository()} on GitHub, and to {current_organisation()} on the Hub.")


def publish_checkpoints(complete_arguments: list[str], group: str | None = None) -> None:
    """Upload checkpoints, and train the heads that the organisation lacks. A published head is never trained again."""
    from midway_hub.checkpoints.publishing import require_write_access

    organisation = current_organisation() or sys.exit("no organisation is set; run `make configure` first")
    groups = checkpoint_groups()
    if group is not None and group not in groups:
        sys.exit(f"GROUP must be one of {', '.join(groups)}; got {group!r}")
    names = groups[group] if group else [name for members in groups.values() for name in members]

    for name in names:  # a wrong token fails now, and not after an hour of training
        _retry(partial(require_write_access, f"{organisation}/{name}"))
    for name in names:
        _retry(partial(_publish_checkpoint, organisation, name, complete_arguments))


def checkpoint_groups() -> dict[str, list[str]]:
    """Return what each job of the release publishes: our checkpoints, or one of the authors' with its heads."""
    from midway_hub.checkpoints.publishing import published_names
    from midway_hub.registry import COMPLETED

    authors = {checkpoint: [checkpoint, name] for name, checkpoint in COMPLETED.items()}
    ours = [name for name in published_names(superseded=False) if name not in (*authors, *COMPLETED)]
    return {OURS: ours, **authors}


def _publish_checkpoint(organisation: str, name: str, complete_arguments: list[str]) -> None:
    from huggingface_hub import HfApi

    from midway_hub.checkpoints.publishing import publish
    from midway_hub.hub.completed import completed_folder
    from midway_hub.hub.weight_files import CONFIG
    from midway_hub.registry import COMPLETED

    if name in COMPLETED and HfApi().file_exists(f"{organisation}/{name}", CONFIG):
        print(f"{organisation}/{name}: kept", flush=True)
        return
    if name in COMPLETED and not completed_folder(name).is_dir():
        command = [sys.executable, "-m", "midway_hub.cli", "train", "complete", COMPLETED[name], "engine.keep_last=1"]
        subprocess.run([*command, *complete_arguments], check=True)

    # The authors' file takes up to 4 GB, so it is not kept. Training downloads the copy that is published here.
    with tempfile.TemporaryDirectory() as cache:
        publications = list(publish(organisation, superseded=False, only=[name], cache_dir=cache))
    if not publications:
        raise ConnectionError(f"{name} could not be downloaded")
    print(f"{organisation}/{name}: {'uploaded' if publications[0].changed else 'up to date'}", flush=True)


def _retry(step: Callable[[], None]) -> None:
    """Repeat a step that fails, unless access was refused. Training resumes where it stopped."""
    from huggingface_hub.errors import HTTPError

    for seconds in RETRY_WAITS:
        try:
            return step()
        except PermissionError:
            raise
        except (OSError, HTTPError, subprocess.CalledProcessError) as error:
            print(f"{error}\nTrying again in {seconds} seconds.", file=sys.stderr)
            time.sleep(seconds)
    step()


def _read(name: str) -> str:
    return (ROOT / name).read_text(encoding="utf-8")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    steps = parser.add_subparsers(dest="step", required=True)
    configuring = steps.add_parser("configure", help=configure.__doc__)
    configuring.add_argument("repository")
    configuring.add_argument("organisation")
    steps.add_parser("check", help=check.__doc__).add_argument("tag")
    publishing = steps.add_parser("publish-checkpoints", help=publish_checkpoints.__doc__)
    publishing.add_argument("--group", help=f"{OURS}, or one of the authors' checkpoints; default: all")
    publishing.add_argument("complete_arguments", nargs="*", help="after --: arguments for `complete`")

    options = parser.parse_args()
    try:
        if options.step == "configure":
            configure(options.repository, options.organisation)
        elif options.step == "check":
            check(options.tag)
        else:
            publish_checkpoints(options.complete_arguments, options.group)
    except subprocess.CalledProcessError as error:  # it has said what went wrong
        sys.exit(error.returncode)
    except (OSError, ValueError) as error:
        sys.exit(f"error: {error}")


if __name__ == "__main__":
    main()
