"""Summarizes an LCOV file by crate, and lists the production code that was never reached.

Usage: coverage_summary.py LCOV_FILE OUTPUT_FILE
"""

import re
import sys
from collections import Counter
from pathlib import Path

PRODUCTION_FILE = re.compile(r".*/(src/(\w+)/.*)")
TEST_FILE = re.compile(r"_test\.rs$|/test_\w+|/testing\b|conformance")
TEST_ITEM = re.compile(r'\s*#\[cfg\((test\b|any\(test\b|feature = "(testing|simulation)")')
FUNCTION = re.compile(r"\s*(?:pub\S* |const |async )*fn (\w+)")


def read_counts(lcov):
    """Returns the execution count of each line, by file."""
    files = {}
    for line in lcov.read_text().splitlines():
        tag, _, value = line.partition(":")
        if tag == "SF":
            counts = files.setdefault(value, {})
        elif tag == "DA":
            number, count = value.split(",")[:2]
            counts[int(number)] = int(count)
    return files


def indentation(line):
    return len(line) - len(line.lstrip())


def item_lines(source, first):
    """Returns the line numbers of the item that starts at line `first`. Relies on rustfmt."""
    depth = indentation(source[first - 1])
    for number, line in enumerate(source[first - 1 :], first):
        is_comment = line.lstrip().startswith("//")
        if indentation(line) <= depth and line.endswith(("}", ";", ",")) and not is_comment:
            break
    return range(first, number + 1)


def remove_test_items(source, counts):
    for first, line in enumerate(source, 1):
        if TEST_ITEM.match(line):
            for number in item_lines(source, first):
                counts.pop(number, None)


def unreached_functions(source, counts):
    for first, line in enumerate(source, 1):
        if function := FUNCTION.match(line):
            body = [counts[number] for number in item_lines(source, first) if number in counts]
            if body and not any(body):
                yield f"    {function[1]} (line {first}, {len(body)} lines)"


def main(lcov, output):
    total = Counter()
    reached = Counter()
    report = []
    for path, counts in sorted(read_counts(lcov).items()):
        match = PRODUCTION_FILE.match(path)
        if not match or TEST_FILE.search(match[1]):
            continue
        name, crate = match.groups()
        source = Path(path).read_text().splitlines()
        remove_test_items(source, counts)
        missed = sum(count == 0 for count in counts.values())
        total[crate] += len(counts)
        reached[crate] += len(counts) - missed
        if missed:
            report.append(f"{name}: {missed} of {len(counts)} lines not reached")
        if missed < len(counts):
            report.extend(unreached_functions(source, counts))
    output.write_text("\n".join(report) + "\n")

    print(f"{'crate':<14}{'lines':>8}{'reached':>9}")
    for crate, lines in total.items():
        if lines:
            print(f"{crate:<14}{lines:>8}{reached[crate]:>9}{reached[crate] / lines:>8.1%}")
    print(f"Unreached files and functions: {output}")


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]))
