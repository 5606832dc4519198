"""Files on a volume: browsing, uploads, downloads and deletion."""

import http.client
import random
import ssl
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from lab import CSVCTL, NAME, Client, Web, local, on, refused, until
from requests import Response

AT = "/v1/volumes/Volume1"
DATA = random.Random(1).randbytes((3 << 20) + 17)


@pytest.fixture(autouse=True)
def directory(admin: Client) -> Iterator[str]:
    """The absolute path of the empty directory `t`."""
    root = admin.ask("GET", f"{AT}/files")["absolute_path"]
    assert admin.ask("PUT", f"{AT}/directories?path=t")["changed"]
    yield f"{root}/t"
    on("n1", "rm", "-rf", f"{root}/t", f"{root}/.csv-uploads")


def sh(directory: str, script: str) -> str:
    return on("n1", "sh", "-ec", f"cd {directory}; {script}")


def entries(client: Client, path: str = "t") -> dict[str, dict]:
    return {entry["name"]: entry for entry in client.ask("GET", f"{AT}/files?path={path}")["entries"]}


def start(client: Client, path: str = "t/a", **fields: object) -> Response:
    return client.post(f"{AT}/uploads", json={"path": path, "size_bytes": len(DATA), "source": "s"} | fields)


def write(client: Client, upload: dict, data: bytes, offset: int = 0) -> Response:
    return client.put(f"{AT}/uploads/{upload['id']}?offset_bytes={offset}", data=data)


def download(client: Client, path: str) -> Response:
    return client.get(f"{AT}/files/content", params={"path": path})


def delete(client: Client, path: str) -> Response:
    return client.delete(f"{AT}/files", params={"path": path})


def send_head(web: Web, upload: dict, token: str) -> http.client.HTTPSConnection:
    """Announces all of DATA, and sends none of it."""
    context = ssl.create_default_context(cafile=web.trusted)
    connection = http.client.HTTPSConnection(web.addresses["n1"], 7443, context=context, timeout=120)
    headers = {"Authorization": f"Bearer {token}", "Content-Length": str(len(DATA))}
    connection.request("PUT", f"{AT}/uploads/{upload['id']}", headers=headers)
    return connection


@pytest.mark.parametrize("data", [DATA, b""], ids=["data", "empty"])
def test_upload_download_and_delete_are_audited(web: Web, admin: Client, data: bytes) -> None:
    path = f"t/Größe {len(data)}+%.html"
    assert write(admin, start(admin, path, size_bytes=len(data)).json(), data).json()["complete"]
    reply = download(web.program("administer", "n3"), path)
    assert reply.content == data
    assert reply.headers["content-type"] == "application/octet-stream"
    assert reply.headers["content-disposition"].startswith("attachment; filename*=UTF-8''Gr%C3%B6")
    assert [delete(admin, path).json()["changed"] for _ in range(2)] == [True, False]
    refused(download(admin, path), 404)
    for method in ["POST", "PUT", "GET", "DELETE"]:
        until(
            lambda m=method: any(
                f"{m} {AT}" in e["message"] and path in e["message"] for e in local("/v1/events")
            )
        )


def test_a_broken_upload_resumes_on_another_node_for_the_same_source(web: Web, admin: Client) -> None:
    upload, other = start(admin).json(), web.program("administer", "n3")
    connection = send_head(web, upload, web.tokens["administer"])
    connection.send(DATA[:-1001])
    until(lambda: "csvctl" in str(admin.ask("GET", f"{AT}/locks")))
    connection.close()
    offset = until(lambda: start(other).json()["offset_bytes"])
    assert not entries(admin)
    for different in [{"source": "other"}, {"source": None}, {"size_bytes": len(DATA) + 1}]:
        assert start(other, **different).json()["offset_bytes"] == 0
    refused(write(other, upload, DATA), 409, f"continues at byte {offset}")
    assert write(other, upload, DATA[offset:], offset).json()["complete"]
    assert download(admin, "t/a").content == DATA
    refused(write(other, upload, DATA), 404)


def test_an_upload_replaces_nothing_and_can_be_discarded(admin: Client, directory: str) -> None:
    upload = start(admin).json()
    sh(directory, "printf mine >a")
    refused(start(admin), 409, "already exists")
    refused(write(admin, upload, DATA), 409, "already exists")
    assert download(admin, "t/a").text == "mine"
    assert [it["path"] for it in admin.ask("GET", f"{AT}/uploads")] == ["t/a"]
    assert ".csv-uploads" not in entries(admin, "")
    assert admin.ask("DELETE", f"{AT}/uploads/{upload['id']}")["changed"]
    assert admin.ask("GET", f"{AT}/uploads") == []


def test_impossible_uploads_are_refused(admin: Client) -> None:
    refused(start(admin, size_bytes=1 << 50), 409, "does not fit")
    refused(start(admin, "t/missing/a"), 404, "t/missing")
    for path in ["", "t/a\nb", "t/" + "a" * 256]:
        refused(start(admin, path), 422)
    refused(write(admin, start(admin, size_bytes=1 << 20).json(), DATA), 413, "longer")
    assert not entries(admin)


def test_paths_stay_on_the_volume(admin: Client, directory: str, tmp_path: Path) -> None:
    sh(directory, f"echo x >{tmp_path}/a; ln -s {tmp_path} out; ln -s out/a link; mkfifo fifo; mkdir d m")
    sh(directory, "mount -t tmpfs none m")
    try:
        for path in [f"t/../../../..{tmp_path}/a", "t/out/a", "t/m/a", "t/a\0", "./.csv-uploads/a"]:
            for reply in [download(admin, path), delete(admin, path), start(admin, path)]:
                refused(reply, 422)
            refused(admin.get(f"{AT}/files", params={"path": path}), 422)
            refused(admin.put(f"{AT}/directories", params={"path": path}), 422)
    finally:
        sh(directory, "umount m")
    refused(download(admin, f"{tmp_path}/a"), 404)
    for path in ["t/link", "t/fifo", "/"]:
        refused(download(admin, path), 422)
        refused(delete(admin, path), 422)
    upload = start(admin, "t/d/b").json()
    sh(directory, "rmdir d; ln -s out d")
    refused(write(admin, upload, DATA), 422, "symbolic link")
    assert sh(directory, "ls out/") == "a"


def test_a_file_that_is_open_on_another_node_is_not_deleted(admin: Client, directory: str) -> None:
    sh(directory, "truncate -s 1G old")
    command = [CSVCTL, "lab", "exec", "--name", NAME, "n3", "--", "sh", "-c", f"exec cat 3<{directory}/old"]
    with subprocess.Popen(command, stdin=subprocess.PIPE):
        until(
            lambda: [(by["node"], by["name"]) for by in entries(admin)["old"]["open_by"]] == [("n3", "cat")]
        )
        sh(directory, "mv old new")
        refused(delete(admin, "t/new"), 409, "held open by cat")
    sparse = entries(admin)["new"]
    assert sparse["size_bytes"] == 1 << 30
    assert sparse["allocated_bytes"] < 1 << 20
    refused(delete(admin, "t"), 409, "not empty")
    assert delete(admin, "t/new").ok
    assert delete(admin, "t").ok


def test_the_image_of_a_loop_device_is_not_deleted(admin: Client, directory: str) -> None:
    device = sh(directory, "truncate -s 1M a; losetup --find --show a")
    try:
        refused(delete(admin, "t/a"), 409, "a loop device on n1")
    finally:
        on("n1", "losetup", "--detach", device)


def test_the_files_of_a_stopped_vm_are_not_deleted(admin: Client, directory: str) -> None:
    sh(directory, "truncate -s 64M base; ln -s base link; qemu-img create -f qcow2 -F raw -b link a.qcow2")
    admin.ask("PUT", "/v1/vms/filed", {"properties": {"disk": f"{directory}/a.qcow2"}})
    assert entries(admin)["a.qcow2"]["used_by"] == ["filed"]
    for path in ["t/a.qcow2", "t/base"]:
        refused(delete(admin, path), 409, "is used by VM filed")
    admin.ask("DELETE", "/v1/vms/filed")
    until(lambda: delete(admin, "t/base").ok)


@pytest.mark.parametrize("role", ["read", "operate"])
def test_other_roles_only_list_public_directories(web: Web, admin: Client, directory: str, role: str) -> None:
    sh(directory, "mkdir -p private/inner; chmod 750 private")
    client, upload = web.program(role), start(admin).json()
    assert list(entries(client)) == ["private"]
    assert list(entries(admin, "t/private")) == ["inner"]
    for reply in [
        *(client.get(f"{AT}/files?path=t/private/{name}") for name in ["", "inner", "missing"]),
        start(client),
        write(client, upload, DATA),
        download(client, "t/a"),
        delete(client, "t/a"),
        client.put(f"{AT}/directories?path=t/d"),
        client.get(f"{AT}/uploads"),
        client.delete(f"{AT}/uploads/{upload['id']}"),
    ]:
        refused(reply, 403, "role")


def test_a_stranger_is_refused_before_sending_data(web: Web, admin: Client) -> None:
    upload = start(admin).json()
    assert send_head(web, upload, "expired").getresponse().status == 401
    refused(
        admin.put(f"{AT}/uploads/{upload['id']}", headers={"Origin": "https://other.invalid"}), 403, "site"
    )
