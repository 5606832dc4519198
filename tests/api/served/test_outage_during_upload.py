"""An upload across a crash. It runs late, since it moves the volume."""

import random

from lab import Client, Web, lab, until

AT = "/v1/volumes/Volume1"


def test_an_upload_resumes_after_its_node_and_coordinator_has_crashed(web: Web, admin: Client) -> None:
    data, piece = random.Random(2).randbytes(6 << 20), 2 << 20
    new = {"path": "crash.iso", "size_bytes": len(data), "source": "seed 2"}
    assert admin.post(f"{AT}/move", json={"to": "n2"}, headers={"Prefer": "wait=120"}).ok
    doomed = web.program("administer", "n2")
    at = f"{AT}/uploads/{doomed.ask('POST', f'{AT}/uploads', new)['id']}"
    for offset in [0, piece]:
        assert doomed.put(f"{at}?offset_bytes={offset}", data=data[offset : offset + piece]).ok
    lab("crash", "n2")
    # The crash may lose the newest checkpoint.
    offset = until(lambda: admin.ask("POST", f"{AT}/uploads", new))["offset_bytes"]
    assert offset in [piece, 2 * piece]
    assert until(lambda: admin.put(f"{at}?offset_bytes={offset}", data=data[offset:])).json()["complete"]
    assert admin.get(f"{AT}/files/content?path=crash.iso").content == data
    assert until(lambda: admin.ask("DELETE", f"{AT}/files?path=crash.iso"))["changed"]
    lab("restart", "n2")
