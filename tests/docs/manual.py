"""Finds the commands in the README, the guides and the runbooks, and checks that each has a test.

Every command in an `sh` or `console` block must be part of a tutorial (docs.py) or be selected by
the scenario of its page (scenarios.py). A command in running text must match a command that one of
those tests has run. Commands that need outside infrastructure are marked with a comment instead:

    <!-- requires: a Kubernetes cluster -->            applies to the next block or paragraph
    <!-- section requires: a Kubernetes cluster -->    applies up to the next heading
    <!-- page requires: a Kubernetes cluster -->       applies to the rest of the page
"""

import functools
import re
import shlex
import textwrap
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
SCENARIOS = ROOT / "tests/docs/scenarios"
# These pages start their own clusters, on addresses from regions.toml.
RUNBOOKS = ["docs/operations/disaster-recovery.md"]
TUTORIALS = [
    "README.md", "docs/getting-started.md", "docs/guides/change-feeds.md",
    "docs/guides/merge-handlers.md", "docs/guides/placement.md", *RUNBOOKS,
]

# A fenced block with its optional expected output, or a paragraph.
ELEMENT = re.compile(
    r"(?m)^ *```(?P<language>\w*)\n(?P<code>(?:.*\n)*?) *```\n"
    r"(?:\n *```text\n(?P<output>(?:.*\n)*?) *```\n)?"
    r"|^ *<!-- (?P<scope>section |page )?requires: (?P<requirement>.+) -->\n"
    r"|(?P<paragraph>(?:^(?! *```| *<!-- (?:section |page )?requires:).+\n)+)"
)
# A code span is a command if it starts with one of these programs and has arguments.
INLINE_COMMAND = re.compile(
    r"(?:atoll|aws|curl|dig|docker|docker-compose|helm|journalctl|kubectl|mc|rclone|systemctl) \S.*"
)
SELECTOR = re.compile(r"(?m)^[^#\n]*?\b(block|step) '([^']+)'")
PLACEHOLDER = re.compile(r"\b[A-Z][A-Z_]*\b|…|\.\.\.")


@dataclass
class Block:
    """An `sh` or `console` block."""

    language: str
    line: int
    # Without prompts. A command includes its continuation lines.
    commands: list
    expected_output: str
    is_external: bool


class Page:
    """A page of the manual. `name` is its path without `docs/` and `.md`."""

    def __init__(self, path):
        self.path = str(path.relative_to(ROOT))
        self.name = self.path.removeprefix("docs/").removesuffix(".md")
        self.scenario = SCENARIOS / f"{self.name}.sh"
        self.blocks = []
        # The commands in running text that need no outside infrastructure.
        self.inline_commands = []
        self._parse(path.read_text())

    def _parse(self, text):
        next_is_external = section_is_external = page_is_external = False
        for element in ELEMENT.finditer(text):
            if element["requirement"]:
                next_is_external = True
                section_is_external |= element["scope"] == "section "
                page_is_external |= element["scope"] == "page "
                continue
            paragraph = element["paragraph"] or ""
            if paragraph.startswith("#"):
                section_is_external = False
            is_external = next_is_external or section_is_external or page_is_external
            next_is_external = False
            if element["language"] in ("sh", "console"):
                line = text.count("\n", 0, element.start()) + 1
                commands = split_commands(element["language"], element["code"])
                output = textwrap.dedent(element["output"] or "")
                self.blocks.append(Block(element["language"], line, commands, output, is_external))
            elif not is_external:
                spans = re.findall(r"`([^`]+)`", " ".join(paragraph.split()))
                self.inline_commands += filter(INLINE_COMMAND.fullmatch, spans)

    def is_in_tutorial(self, block):
        return self.path in TUTORIALS and block.language == "sh"

    def select(self, kind, selector):
        """Returns the block, and its commands, that a `block` or `step` call in a scenario runs.

        The selector is text that only one block or command contains. `TEXT#2` selects the second
        of several matches. Raises LookupError for a missing or ambiguous selector.
        """
        text, number = re.fullmatch(r"(?s)(.*?)(?:#(\d+))?", selector).groups()
        if kind == "block":
            candidates = [(block, block.commands) for block in self.blocks]
        else:
            candidates = [(block, [command]) for block in self.blocks for command in block.commands]
        matches = [candidate for candidate in candidates if text in "\n".join(candidate[1])]
        if number and int(number) <= len(matches):
            return matches[int(number) - 1]
        if number or len(matches) != 1:
            raise LookupError(f"{self.path}: {kind} '{selector}' has {len(matches)} matches")
        return matches[0]

    def selectors(self):
        return SELECTOR.findall(self.scenario.read_text()) if self.scenario.exists() else []


def split_commands(language, code):
    lines = re.findall(r"(?m)^(?:.*\\\n)*.*$", textwrap.dedent(code).rstrip("\n"))
    if language == "console":
        return [line.removeprefix("$ ") for line in lines if line.startswith("$ ")]
    return lines


@functools.cache
def pages():
    patterns = ("README.md", "docs/getting-started.md", "docs/guides/*.md", "docs/operations/*.md")
    found = [Page(path) for pattern in patterns for path in sorted(ROOT.glob(pattern))]
    return {page.name: page for page in found}


def untested_blocks(names=()):
    """Yields a message for each command in a block that has neither a test nor a marker."""
    for name in names or pages():
        page = pages()[name]
        selected = set()
        for kind, selector in page.selectors():
            try:
                block, commands = page.select(kind, selector)
                selected |= {(block.line, command) for command in commands}
            except LookupError as error:
                yield str(error)
        for block in page.blocks:
            if block.is_external or page.is_in_tutorial(block):
                continue
            for command in block.commands:
                is_comment = not command.strip() or command.lstrip().startswith("#")
                if not is_comment and (block.line, command) not in selected:
                    yield f"{page.path}:{block.line}: {command}"


def words_of(command):
    """Splits a command like a shell. Returns no words for a fragment with unbalanced quotes."""
    try:
        return shlex.split(command.replace("\\\n", " "), comments=True)
    except ValueError:
        return []


def is_instance_of(executed, documented):
    """Returns whether the documented words appear in order in the executed command.

    An uppercase placeholder, such as NAME, matches any text.
    """
    if executed[:1] != documented[:1]:
        return False
    remaining = iter(executed)
    for word in documented:
        pattern = ".+".join(map(re.escape, PLACEHOLDER.split(word)))
        if not any(re.fullmatch(pattern, candidate) for candidate in remaining):
            return False
    return True


def untested_inline_commands(executed, names=()):
    """Yields a message for each command in running text that no test has run.

    `executed` contains the words of every command that the scenarios have run.
    """
    blocks = [block for page in pages().values() for block in page.blocks if page.is_in_tutorial(block)]
    executed = [*executed, *(words_of(command) for block in blocks for command in block.commands)]
    for name in names or pages():
        page = pages()[name]
        for command in dict.fromkeys(page.inline_commands):
            documented = words_of(command)
            if not documented or not any(is_instance_of(words, documented) for words in executed):
                yield f"{page.path}: {command}"


def first_missing_line(expected, output):
    """Returns the first expected line that the output omits. `...` is a wildcard."""
    remaining = (" ".join(line.split()) for line in output.splitlines())
    for line in expected.splitlines():
        pattern = re.escape(" ".join(line.split())).replace(re.escape("..."), ".*")
        if line not in ("", "...") and not any(re.fullmatch(pattern, x) for x in remaining):
            return line
    return None
