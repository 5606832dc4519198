"""Requests made from the API's own description, right and wrong, with an administrator's token."""

import os
from pathlib import Path

from lab import CLIENTS, local, run, until

HERE = Path(__file__).parent


def test_answers_are_as_described_whatever_is_asked(web, admin, tmp_path):
    examples = "100" if "CSV_TEST_FULL" in os.environ else "6"
    env = dict(
        os.environ, no_proxy="*", TOKEN=web.tokens["administer"], SCHEMATHESIS_HOOKS=HERE / "harmless.py"
    )
    command = [CLIENTS / "schemathesis", "--config-file", HERE / "schemathesis.toml", "run"]
    options = ["--tls-verify", web.trusted, "--max-examples", examples]
    print(run(*command, f"{admin.origin}/v1/openapi.json", *options, env=env, cwd=tmp_path))
    until(lambda: local("/v1/cluster")["nodes"]["working"] == 3)
