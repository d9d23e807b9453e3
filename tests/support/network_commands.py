import json

from commands import run_cli


def command_on(net, monkeypatch, name):
    """Return a command of `midway-hub` with the network in memory: arguments to exit code, facts and errors."""
    monkeypatch.setattr("midway_hub.cli.options.load_network", lambda name, **options: net)

    def command(*arguments):
        ran = run_cli(name, "-m", "in memory", *arguments, "--device", "cpu", "--json")
        return ran.exit_code, json.loads(ran.stdout) if ran.stdout else None, ran.stderr

    return command
