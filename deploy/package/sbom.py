"""sbom.py BINARY SBOM NOTICES: writes a CycloneDX SBOM and the license texts of its components.

The components are the runtime dependencies of the default build, including procedural macros. They
come from `cargo tree`, because `cargo metadata` also resolves features that only tests enable.
"""

import hashlib
import json
import re
import subprocess
import sys
import tomllib
from collections import defaultdict
from pathlib import Path
from urllib.parse import quote

LICENSE_FILE = re.compile(r"(?i)(licen[cs]e|copying|copyright|notice)(?!.*\.(rs|py|sh)$)")
INTRODUCTION = """\
Atoll includes the following crates. Every license file in their sources follows the list, including
files for code that Atoll does not compile. Where a library offers a choice of licenses, as RocksDB
and Zstandard do, Atoll uses the permissive license.

"""


def cargo(arguments):
    return subprocess.check_output(["cargo", *arguments.split(), "--locked"], text=True)


def dependency_graph():
    """Maps each (name, version) to its direct dependencies. The first entry is Atoll."""
    graph, path = {}, []
    for line in cargo("tree --package atoll --edges normal --prefix depth --color never").splitlines():
        depth, *crate = re.match(r"(\d+)(\S+) v(\S+)", line).groups()
        path[int(depth):] = [tuple(crate)]
        graph.setdefault(path[-1], set())
        if len(path) > 1:
            graph[path[-2]].add(path[-1])
    return graph


def by_crate(packages):
    return {(package["name"], package["version"]): package for package in packages}


def component(package, checksum):
    name, version = package["name"], package["version"]
    # Workspace crates must not be confused with crates of the same name on crates.io.
    ecosystem = "cargo" if package["source"] else "generic"
    return {
        "type": "library",
        "bom-ref": f"{name}@{version}",
        "name": name,
        "version": version,
        "purl": f"pkg:{ecosystem}/{name}@{quote(version)}",
        # Older crates separate alternatives with a slash, which SPDX does not allow.
        "licenses": [{"expression": re.sub(r" */ *", " OR ", package["license"])}],
        "hashes": [{"alg": "SHA-256", "content": checksum}] if checksum else [],
    }


def notices(packages):
    """Returns each distinct license text once, including the licenses of bundled C libraries."""
    sources = defaultdict(list)
    index = INTRODUCTION
    for package in packages:
        directory = Path(package["manifest_path"]).parent
        index += f"{directory.name}: {package['license']} {package['repository'] or ''}\n"
        for path in sorted(directory.rglob("*")):
            if LICENSE_FILE.match(path.name) and path.is_file():
                text = path.read_text("utf-8", "replace").strip()
                sources[text].append(f"==> {path.relative_to(directory.parent)}\n")
    return index + "".join(f"\n{''.join(paths)}\n{text}\n" for text, paths in sources.items())


def main(binary, sbom_path, notices_path):
    graph = dependency_graph()
    root, *crates = graph
    crates.sort()
    packages = by_crate(json.loads(cargo("metadata --format-version 1"))["packages"])
    locked = by_crate(tomllib.loads(Path("Cargo.lock").read_text())["package"])
    atoll = component(packages[root], hashlib.sha256(binary.read_bytes()).hexdigest())
    sbom = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {"component": atoll | {"type": "application"}},
        "components": [component(packages[crate], locked[crate].get("checksum")) for crate in crates],
        "dependencies": [
            {"ref": "@".join(crate), "dependsOn": sorted(map("@".join, direct))}
            for crate, direct in graph.items()
        ],
    }
    sbom_path.write_text(json.dumps(sbom, indent=2) + "\n")
    external = [packages[crate] for crate in crates if packages[crate]["source"]]
    notices_path.write_text(notices(external), "utf-8")


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
