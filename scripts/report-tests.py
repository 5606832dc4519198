#!/usr/bin/env python3
"""Runs cargo-nextest, and reports the tests that `csv_test_support` has ended as skipped instead of failed.

    report-tests.py REPORT COMMAND...

The first line of REPORT gets the counts, and the others the failures and the reasons for skipping.
"""

import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

# nextest's exit status if tests have failed.
TESTS_FAILED = 100
# nextest aligns its status words to the right of 12 columns.
STATUS = re.compile(r"(?=.{12} \[) *([A-Z][A-Za-z0-9 +-]*) \[[ >\d.]+s\] (.*)")
PANIC = re.compile(r"^ *thread .* panicked at .*\n *(.*)", re.MULTILINE)
ERROR = re.compile(r"^ *(?:Error: |thread .* panicked at |(?:FAILED|ERROR) [a-z]+/test_).*(?:\n.*){0,7}", re.MULTILINE)
SKIPPED = "SKIPPED: "


class Report:
    """Passes nextest's output on. That of a failed test is held back until it is complete."""

    def __init__(self) -> None:
        self.held: list[str] = []
        self.failures: list[str] = []
        self.skips: Counter[str] = Counter()
        self.totals: tuple[int, int] | None = None

    def feed(self, line: str) -> None:
        if status := STATUS.match(line):
            self.release()
            if totals := re.match(r"(?:\d+/)?(\d+) tests? run: (\d+) passed", status[2]):
                self.totals = int(totals[1]), int(totals[2])
                return
        if self.held or (status and status[1] not in ("PASS", "LEAK", "SLOW", "TERMINATING")):
            self.held.append(line)
        elif not line.startswith("error: test run failed"):
            print(line, end="", flush=True)

    def release(self) -> None:
        if not self.held:
            return
        title, text, self.held = self.held[0].rstrip(), "".join(self.held), []
        panics = PANIC.findall(text)
        if title.lstrip().startswith("FAIL") and panics and all(panic.startswith(SKIPPED) for panic in panics):
            reason = panics[0].removeprefix(SKIPPED)
            self.skips[reason] += 1
            print(f"{title.replace('FAIL', 'SKIP', 1)}: {reason}", flush=True)
        else:
            # The summary is often all that is read of a long log.
            self.failures += [title, *(line[:400] for error in ERROR.findall(text)[:3] for line in error.splitlines())]
            print(text, end="", flush=True)


def main() -> int:
    report = Report()
    with subprocess.Popen(sys.argv[2:], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, errors="replace") as runner:
        for line in runner.stdout or ():
            report.feed(line)
    report.release()
    selected, passed = report.totals or (0, 0)
    failed = max(selected - passed - report.skips.total(), 0)
    counts = f"{passed} passed, {failed} failed, {report.skips.total()} skipped"
    reasons = [f"{count} skipped: {reason}" for reason, count in report.skips.most_common()]
    Path(sys.argv[1]).write_text("\n".join([counts, *reasons, *report.failures, ""]))
    print(counts)
    return int(not report.totals or failed > 0 or runner.returncode != (TESTS_FAILED if report.skips else 0))


if __name__ == "__main__":
    sys.exit(main())
