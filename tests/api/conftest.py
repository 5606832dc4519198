"""What the cases share. Those of one directory have one lab, and run in the order of their files' names."""

import pytest
from lab import Web


@pytest.fixture(scope="session")
def web(tmp_path_factory):
    return Web(tmp_path_factory.mktemp("web"))


@pytest.fixture
def admin(web):
    with web.program("administer") as client:
        yield client
