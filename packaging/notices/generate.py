#!/usr/bin/env python3
"""Writes LICENSE-THIRD-PARTY, the notices of all code that a release links. Needs cargo-about.

cargo-about lists the crates, chooses among their licences and finds the texts. This script adds what it omits: NOTICE
files, the licences of code that a crate bundles, and preamble.txt. That file covers SQLite and the code that the
toolchain links, so review it after a change of Rust or Zig.
"""

import argparse
import json
import re
import shutil
import subprocess
import sys
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

HERE = Path(__file__).resolve().parent
REPOSITORY = HERE.parents[1]
RULE = "=" * 80

# These patterns match a path within a crate.
NOTICE = re.compile(r"(^|/)\.?(licen[cs]e|notice|copying|copyright)(?!.*\.rs$)", re.IGNORECASE)
# A crate that offers a choice has one such file for each licence. Only the chosen one is needed.
ALTERNATIVE = re.compile(r"^license[-_](0?bsd|apache|boost|isc|mit|zlib)", re.IGNORECASE)

# Each of these crates is published without its licence, which another crate of the same repository includes.
SAME_LICENCE_AS = {"alloc-stdlib": "alloc-no-stdlib", "asn1-rs-impl": "asn1-rs", "mimalloc": "libmimalloc-sys"}


@dataclass(frozen=True, order=True)
class Crate:
    name: str
    version: str
    licence: str
    directory: Path

    @classmethod
    def from_metadata(cls, package):
        return cls(package["name"], package["version"], package["license"], Path(package["manifest_path"]).parent)

    def notices(self, *, with_alternatives):
        """Returns the texts of the files that are named like a licence or a notice, at any depth."""
        paths = sorted(str(file.relative_to(self.directory)) for file in self.directory.rglob("*") if file.is_file())
        return [
            (self.directory / path).read_text(encoding="utf-8")
            for path in paths
            if NOTICE.search(path) and (with_alternatives or not ALTERNATIVE.search(path))
        ]


def run_cargo_about():
    """Returns the licences that cargo-about chose, as a list for each third-party `Crate`."""
    if not shutil.which("cargo-about"):
        sys.exit("cargo-about is not installed; run `cargo install --locked --features cli cargo-about@0.9.3`")

    # With --frozen, the result depends only on the published crates, which have to be downloaded first.
    subprocess.run(["cargo", "fetch", "--locked"], cwd=REPOSITORY, check=True)
    options = ["--frozen", "--fail", "--all-features", "--format=json", f"--config={HERE / 'about.toml'}"]
    report = json.loads(subprocess.check_output(["cargo", "about", "generate", *options], cwd=REPOSITORY))

    chosen = defaultdict(list)
    for licence in report["licenses"]:
        for user in licence["used_by"]:
            is_third_party = user["crate"]["source"] is not None
            if is_third_party:
                chosen[Crate.from_metadata(user["crate"])].append(licence)
    return chosen


def texts_of(crate, licences):
    """Returns all texts that must accompany a crate. Exits if it has none."""
    # If cargo-about recognizes no file, it returns a template. Only Apache's is complete without a copyright line.
    texts = [licence["text"] for licence in licences if licence["source_path"] or licence["id"] == "Apache-2.0"]
    lacks_a_text = len(texts) < len(licences)
    texts += crate.notices(with_alternatives=lacks_a_text)

    if not texts:
        sys.exit(f"{crate.name} is published without its licence; see SAME_LICENCE_AS in {__file__}")
    return texts


def sections(chosen):
    """Yields each text once, under the crates that it applies to. Differences in white space do not count."""
    by_name = {crate.name: crate for crate in chosen}
    texts = {}
    users = defaultdict(set)
    for crate in sorted(chosen):
        source = by_name[SAME_LICENCE_AS[crate.name]] if crate.name in SAME_LICENCE_AS else crate
        for text in texts_of(source, chosen[source]):
            words = tuple(text.split())
            texts.setdefault(words, text)
            users[words].add(crate)

    for words, text in texts.items():
        heading = "\n".join(f"Crate: {crate.name} {crate.version} ({crate.licence})" for crate in sorted(users[words]))
        body = "\n".join(line.rstrip() for line in text.splitlines()).strip("\n")
        yield f"{RULE}\n{heading}\n{RULE}\n\n{body}\n"


def main():
    argparse.ArgumentParser(description=__doc__).parse_args()

    preamble = (HERE / "preamble.txt").read_text(encoding="utf-8")
    notices = "\n".join([preamble, *sections(run_cargo_about())])
    (REPOSITORY / "LICENSE-THIRD-PARTY").write_text(notices, encoding="utf-8")


if __name__ == "__main__":
    main()
