#!/usr/bin/env python3
"""Check the relative links, images and anchors of all Markdown files below a directory.

Usage: scripts/check-links.py DIRECTORY

DIRECTORY is the repository or an installed documentation directory. A link that leaves it counts
as dead. Links to other hosts are not fetched.
"""

import os
import re
import sys
from collections import Counter
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from urllib.parse import unquote, urlsplit

BUILD_OUTPUT = {"debian", "node_modules", "out", "target"}
FENCED_BLOCK = re.compile(r"^ *```.*?^ *```", re.MULTILINE | re.DOTALL)
CODE_SPAN = re.compile(r"`[^`]*`")
LINK = re.compile(r"\]\(([^)\s]+)[^)]*\)|^\[[^\]\n]+\]: +(\S+)", re.MULTILINE)
HEADING = re.compile(r"^#+ +(.*?) *$", re.MULTILINE)


def blank(pattern: re.Pattern[str], text: str) -> str:
    """Remove all matches, but keep the line numbers."""
    return pattern.sub(lambda match: "\n" * match[0].count("\n"), text)


def prose(page: Path) -> str:
    """Return a page without its fenced code blocks."""
    return blank(FENCED_BLOCK, page.read_text(encoding="utf-8"))


@cache
def anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub derives from the headings of a page."""
    seen: Counter[str] = Counter()
    found = set()
    for heading in HEADING.findall(prose(page)):
        text = re.sub(r"\]\([^)]*\)", "", heading)
        anchor = re.sub(r"[^\w\- ]", "", text.lower()).replace(" ", "-")
        found.add(f"{anchor}-{seen[anchor]}" if seen[anchor] else anchor)
        seen[anchor] += 1
    return found


def pages(root: Path) -> Iterator[Path]:
    """Yield the Markdown files, except those in build output and hidden directories."""
    for directory, children, files in os.walk(root):
        children[:] = sorted(name for name in children if name not in BUILD_OUTPUT and name[0] != ".")
        yield from (Path(directory, name) for name in sorted(files) if name.endswith(".md"))


def links(page: Path) -> Iterator[tuple[int, str]]:
    """Yield the line number and target of each relative link."""
    text = blank(CODE_SPAN, prose(page))
    for match in LINK.finditer(text):
        link = match[1] or match[2]
        if not urlsplit(link).scheme:
            yield text.count("\n", 0, match.start()) + 1, link


def problem(root: Path, page: Path, link: str) -> str | None:
    """Return why a link is dead, or None if it works."""
    path, _, anchor = unquote(link).partition("#")
    target = (page.parent / path).resolve() if path else page
    if not target.is_relative_to(root):
        return f"points outside {root}"
    if not target.exists():
        return "no such file"
    if anchor and target.suffix == ".md" and anchor not in anchors(target):
        return "no such heading"
    return None


def main() -> int:
    """Print each dead link, and fail if there is one or if there was nothing to check."""
    if len(sys.argv) != 2:
        print(__doc__, file=sys.stderr)
        return 2
    root = Path(sys.argv[1]).resolve()
    checked = dead = 0
    for page in pages(root):
        for line, link in links(page):
            checked += 1
            if reason := problem(root, page, link):
                dead += 1
                print(f"{page.relative_to(root)}:{line}: {link}: {reason}")
    print(f"check-links: {dead} of {checked} links in {root} are dead")
    return 1 if dead or not checked else 0


if __name__ == "__main__":
    sys.exit(main())
