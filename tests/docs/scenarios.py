"""Runs the commands of the guides and runbooks. Run through `scripts/ci/docs --scenarios`.

A scenario is a Bash script in scenarios/ that has the same name as its page. It sets up a cluster,
runs the page's commands with the functions in scenarios/lib.sh, and checks their effects. Each
scenario has its own network, mount and PID namespaces, so the documented ports and paths work
unchanged. These comments configure a scenario:

    # Programs: aws minio    programs that scripts/lib/tools.sh must provide
    # Network: host          use the network of the host, which Docker publishes its ports on
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import manual

SCENARIO_SECONDS = 1800
# The exit status of a scenario that cannot run on this machine, as in scripts/lib/common.sh.
SKIPPED = 75
# Marks the lines of Bash's trace.
TRACE_PREFIX = "\x1e"


def selected_pages(names):
    if unknown := [name for name in names if name not in manual.pages()]:
        sys.exit(f"unknown page {unknown[0]}: use a name such as guides/tenants")
    pages = [manual.pages()[name] for name in names or manual.pages()]
    return [page for page in pages if page.scenario.exists()]


def setting(page, name):
    """Returns the words of the scenario's `# NAME:` comments."""
    return " ".join(re.findall(rf"(?m)^# {name}: (.*)", page.scenario.read_text())).split()


def traced_commands(trace):
    lines = trace.read_text(errors="replace").split("\n")
    commands = {line.lstrip(TRACE_PREFIX) for line in lines if line.startswith(TRACE_PREFIX)}
    return [manual.words_of(command) for command in commands]


def run_in_namespaces(page, atoll, directory):
    """Runs a scenario and returns its exit status. All of its processes end with it."""
    for name in "bin", "work":
        (directory / name).mkdir()
    (directory / "bin/atoll").symlink_to(atoll)
    environment = {
        "PATH": f"{directory}/bin:{os.environ['PATH']}",
        "HOME": f"{directory}/work",
        "NO_COLOR": "1",
        "PYTHONDONTWRITEBYTECODE": "1",
        "PROJECT": str(manual.ROOT),
        "PAGE": page.name,
        "SCENARIO_DIR": str(directory),
    }
    command = ["unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
    if setting(page, "Network") != ["host"]:
        command.append("--net")
    command += ["bash", "-c", '. "$0"; . "$1"', manual.SCENARIOS / "lib.sh", page.scenario]
    with (directory / "output.log").open("w") as log:
        return subprocess.run(
            command, cwd=directory / "work", env=environment, stdin=subprocess.DEVNULL,
            stdout=log, stderr=log, timeout=SCENARIO_SECONDS,
        ).returncode


def run_scenario(page, atoll, saved_trace):
    """Runs a scenario, prints and returns its outcome, and saves its trace if it passes."""
    saved_trace.unlink(missing_ok=True)
    directory = Path(tempfile.mkdtemp(prefix="atoll-scenario-"))
    started = time.monotonic()
    try:
        status = run_in_namespaces(page, atoll, directory)
        error = f"exit status {status}" if status else None
    except subprocess.TimeoutExpired:
        status, error = None, "timed out"
    if not error:
        calls = {tuple(words[:2]) for words in traced_commands(directory / "trace")}
        if missed := [call for call in page.selectors() if call not in calls]:
            error = f"never ran {missed}"
    outcome = "skipped" if status == SKIPPED else "FAILED" if error else "ok"
    print(f"{outcome:<7} {page.name} ({time.monotonic() - started:.0f} s)", flush=True)
    if error:
        output = (directory / "output.log").read_text(errors="replace").splitlines()
        print(*output[-30:], f"{error}; data and logs are in {directory}", sep="\n", flush=True)
    else:
        shutil.move(directory / "trace", saved_trace)
        shutil.rmtree(directory)
    return outcome


def run(atoll, traces, *names):
    """Runs scenarios, and lists the commands on their pages that have no test.

    `traces` keeps the trace of each page's last run, because a command that one page mentions is
    often tested by the scenario of another page.
    """
    traces = Path(traces)
    if not names:
        shutil.rmtree(traces, ignore_errors=True)
    traces.mkdir(parents=True, exist_ok=True)
    pages = selected_pages(names)
    outcomes = [run_scenario(page, atoll, traces / page.name.replace("/", "-")) for page in pages]
    has_untested = report_untested(traces, *names)
    if "FAILED" in outcomes:
        return 1
    return SKIPPED if "skipped" in outcomes else has_untested


def report_untested(traces, *names):
    executed = [words for trace in Path(traces).iterdir() for words in traced_commands(trace)]
    untested = [*manual.untested_blocks(names), *manual.untested_inline_commands(executed, names)]
    for message in untested:
        print(f"untested: {message}")
    return 1 if untested else 0


def programs(*names):
    print(*sorted({program for page in selected_pages(names) for program in setting(page, "Programs")}))


def print_commands(kind, selector, *replacements):
    """Prints the selected commands of $PAGE, after applying each `OLD=>NEW` replacement."""
    _, commands = manual.pages()[os.environ["PAGE"]].select(kind, selector)
    text = "\n".join(commands)
    for replacement in replacements:
        old, new = replacement.split("=>", 1)
        if old not in text:
            sys.exit(f"{kind} '{selector}' does not contain {old}")
        text = text.replace(old, new)
    print(text)


def print_listing(text):
    """Prints the only code block on $PAGE that contains `text`, whatever its language."""
    source = (manual.ROOT / manual.pages()[os.environ["PAGE"]].path).read_text()
    listings = [element["code"] or "" for element in manual.ELEMENT.finditer(source)]
    matches = [listing for listing in listings if text in listing]
    if len(matches) != 1:
        sys.exit(f"listing '{text}' has {len(matches)} matches")
    print(matches[0])


def check_output(selector, path):
    """Compares a block's output with the `text` block that follows it on $PAGE."""
    block, _ = manual.pages()[os.environ["PAGE"]].select("block", selector)
    if missing := manual.first_missing_line(block.expected_output, Path(path).read_text(errors="replace")):
        sys.exit(f"the output of block '{selector}' is missing the line {missing!r}")


if __name__ == "__main__":
    commands = {
        "run": run, "untested": report_untested, "programs": programs,
        "commands": print_commands, "listing": print_listing, "check-output": check_output,
    }
    sys.exit(commands[sys.argv[1]](*sys.argv[2:]))
