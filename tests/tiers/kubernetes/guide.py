"""Reads the code blocks of the guides."""

import re

from common import ROOT, replace_once


def blocks(heading, language, page="kubernetes"):
    """Returns the blocks under the heading that starts with `heading`, without those of its subsections."""
    sections = re.split(r"\n##+ ", (ROOT / f"docs/guides/{page}.md").read_text())
    [section] = [text for text in sections if text.startswith(heading)]

    found = re.findall(rf"```{language}\n(.*?)```", section, re.DOTALL)
    assert found, f"{page}.md has no {language} block under {heading}"
    return found


def apply_diff(file, diff):
    """Applies a diff that has one hunk."""
    old, new = ("\n".join(re.findall(rf"(?m)^[{sign} ](.*)", diff)) for sign in "-+")
    replace_once(file, old, new)
