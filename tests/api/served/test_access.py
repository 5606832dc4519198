"""Who is let in, and what he may do."""

import json
import re
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import oidc_provider_mock
import pytest
import requests
from lab import ROOT, certificate, ctl, on, refused, run, until
from werkzeug.serving import make_server

PASSWORD = "correct horse"
COOKIE = "__Host-csv"


@pytest.fixture(scope="module", autouse=True)
def accounts(tmp_path_factory):
    """Only n1 sees these: olga operates, otto did until his account expired, and nora has no role."""
    etc, hashed = tmp_path_factory.mktemp("etc"), run("openssl", "passwd", "-6", PASSWORD)
    expiry = {"olga": "", "otto": "1", "nora": ""}
    users = "".join(f"{name}:x:{uid}:65534::/:/bin/sh\n" for uid, name in enumerate(expiry, 61001))
    (etc / "passwd").write_text(users + Path("/etc/passwd").read_text())
    (etc / "group").write_text("csv-operators:x:61000:olga,otto\n" + Path("/etc/group").read_text())
    (etc / "shadow").write_text(
        "".join(f"{name}:{hashed}:19000:::::{day}:\n" for name, day in expiry.items())
    )
    shutil.copytree("/etc/pam.d", etc / "pam.d")
    shutil.copy(ROOT / "packaging/pam.debian", etc / "pam.d/csvfs")
    for path in etc.iterdir():
        on("n1", "mount", "--bind", path, f"/etc/{path.name}")


def sign_in(browser, user, password=PASSWORD):
    return browser.post("/auth/password", json={"user": user, "password": password})


@pytest.fixture
def olga(web):
    browser = web.browser()
    answer = sign_in(browser, "olga")
    assert answer.ok, answer.text
    assert all(word in answer.headers["set-cookie"] for word in ["Secure", "HttpOnly", "SameSite"])
    return browser


def test_what_listens_has_no_privileges(web):
    (pid,) = set(re.findall(r"pid=(\d+)", on("n1", "ss", "-Hltnp", "sport = 7443")))
    lines = map(str.split, on("n1", "cat", f"/proc/{pid}/status").splitlines())
    status = {name: values for name, *values in lines}
    assert status["Name:"] == ["csv-web"] and int(status["CapPrm:"][0], 16) == 0
    assert "0" not in status["Uid:"] + status["Gid:"] + status["Groups:"]


def test_every_path_refuses_strangers_and_lesser_roles(web, admin):
    stranger, reader, operator = web.browser(), web.program("read"), web.program("operate")
    lesser = {"operate": reader, "administer": operator}
    for path, operations in admin.ask("GET", "/v1/openapi.json")["paths"].items():
        path = re.sub(r"{\w+}", "x", path)
        for method, operation in operations.items():
            for role in (scheme["bearer"][0] for scheme in operation["security"]):
                refused(stranger.request(method, path), 401)
                if role in lesser:
                    refused(lesser[role].request(method, path), 403, f"needs the role {role}")


def test_a_refusal_does_not_tell_which_accounts_there_are(web):
    attempts = [("olga", "wrong"), ("unknown", PASSWORD), ("otto", PASSWORD), ("nora", PASSWORD)]
    answers = ThreadPoolExecutor().map(lambda attempt: sign_in(web.browser(), *attempt), attempts)
    assert len({refused(answer, 401, "wrong")["detail"] for answer in answers}) == 1


@pytest.mark.parametrize("path", ["/auth/password", "/v1/session"])
def test_who_guesses_passwords_has_to_wait(web, path):
    def guess(number):
        browser, body = web.browser(), {"user": "olga", "password": str(number)}
        # Each case has an address of its own, so that it locks no other out.
        browser.get_adapter(browser.origin).init_poolmanager(1, 1, source_address=(f"127.0.0.{len(path)}", 0))
        browser.headers["X-Forwarded-For"] = f"192.0.2.{number}"
        return browser.post(path, json={"password": body} if path == "/v1/session" else body).status_code

    statuses = list(ThreadPoolExecutor(14).map(guess, range(14)))
    assert set(statuses) == {401, 429} and statuses.count(401) <= 10, statuses


def test_a_session_counts_on_all_nodes_until_its_sign_out(web, olga):
    stolen = {"Cookie": f"{COOKIE}={olga.cookies[COOKIE]}"}
    assert web.stranger("n3").get("/v1/session", headers=stolen).json()["role"] == "operate"
    olga.ask("DELETE", "/v1/session")
    refused(web.stranger().get("/v1/session", headers=stolen), 401, "ended")
    until(lambda: refused(web.stranger("n3").get("/v1/session", headers=stolen), 401, "ended"))


def test_locking_an_account_ends_its_sessions_on_all_nodes(web, olga):
    cookie = {"Cookie": f"{COOKIE}={olga.cookies[COOKIE]}"}
    shadow = on("n1", "cat", "/etc/shadow") + "\n"

    def write(text):
        on("n1", "sh", "-c", 'printf %s "$1" > /etc/shadow', "sh", text)

    write(shadow.replace("olga:", "olga:!"))
    try:
        for node in ["n1", "n3"]:
            until(lambda node=node: refused(web.stranger(node).get("/v1/session", headers=cookie), 401, "ended"))
    finally:
        write(shadow)


def test_a_session_ends_by_itself(web, admin):
    admin.ask("PUT", "/v1/web", {"session_s": 1})
    cookie = sign_in(web.browser(), "olga").headers["set-cookie"].split(";")[0]
    admin.ask("PUT", "/v1/web", {"session_s": 3600})
    until(lambda: refused(web.stranger().get("/v1/session", headers={"Cookie": cookie}), 401, "ended"))


def test_other_sites_cannot_use_the_cookie(olga):
    for origin in [
        None,
        "null",
        "https://evil.example",
        olga.origin + "0",
        olga.origin.replace("https", "http"),
    ]:
        refused(olga.put("/v1/nodes/n3", json={"state": "paused"}, headers={"Origin": origin}), 403)
    assert not olga.ask("PUT", "/v1/nodes/n3", {"state": "active"})["changed"]
    olga.headers["Origin"] = "https://evil.example"
    refused(sign_in(olga, "olga"), 403)


def test_the_audit_trail_has_the_orders_of_csvctl(web):
    ctl("group", "add", "audited")
    as_user = "echo 4242 > /proc/self/loginuid; csvctl group remove audited"
    has_logins = Path("/proc/self/loginuid").exists()
    on("n1", "sh", "-c", as_user)

    def trail():
        events = web.program("administer", "n2").ask("GET", "/v1/events?audit=true&text=audited")
        return "\n".join(event["message"] for event in events)

    who = "root (logged in as user 4242)" if has_logins else "root"
    until(lambda: f"{who} from the node itself: DELETE /v1/groups/audited" in trail())


def test_the_audit_trail_tells_who_did_what_from_where(web, olga):
    olga.headers["X-Forwarded-For"] = "192.0.2.1"
    for state in ["paused", "active"]:
        olga.ask("PUT", "/v1/nodes/n3", {"state": state})
    refused(olga.delete("/v1/volumes/Volume1"), 403)

    def trail():
        events = web.program("administer", "n2").ask("GET", "/v1/events?audit=true&text=olga")
        return "\n".join(event["message"] for event in events)

    who = f"olga from {web.addresses['n1']}: "
    until(lambda: who + 'PUT /v1/nodes/n3 {"state":"paused"}' in trail())
    # The cluster's log takes one refusal a minute, and the node's takes all.
    until(lambda: who + "DELETE /v1/volumes/Volume1: 403" in on("n1", "cat", "/var/lib/csv/events.jsonl"))
    assert "has signed in" in trail() and PASSWORD not in trail() and "192.0.2." not in trail()


def test_a_certificate_of_ones_own_is_served_and_a_strangers_is_not(web, admin, tmp_path):
    own, key = certificate(tmp_path / "own", web.addresses.values())
    strangers, _ = certificate(tmp_path / "strangers", web.addresses.values())
    before = admin.ask("GET", "/v1/web")
    pair = {"chain_pem": Path(strangers).read_text(), "key_pem": Path(key).read_text()}
    refused(admin.put("/v1/web", json={"certificate": pair, "port": 1}), 422, "not for this key")
    assert admin.ask("GET", "/v1/web") == before
    web.enable("--certificate", own, "--key", key)
    alerts = web.program("read").get("/v1/cluster", verify=own).json()["alerts"]
    assert "certificate-ending" in [alert["kind"] for alert in alerts]
    with pytest.raises(requests.exceptions.SSLError):
        web.stranger().get("/", verify=strangers)


@pytest.fixture(scope="module")
def provider(web, tmp_path_factory):
    """Gives a function that signs a browser in at the provider, and returns where that sends it back to."""
    directory = tmp_path_factory.mktemp("provider")
    trusted, key = certificate(directory / "provider", ["127.0.0.1"])
    app = oidc_provider_mock.app(require_client_registration=True, require_nonce=True)
    server = make_server("127.0.0.1", 0, app, threaded=True, ssl_context=(trusted, key))
    threading.Thread(target=server.serve_forever, daemon=True).start()
    issuer, client = f"https://127.0.0.1:{server.port}", web.stranger()
    client.verify = trusted
    known = client.ask(
        "POST", f"{issuer}/oauth2/clients", {"redirect_uris": [f"{client.origin}/auth/callback"]}
    )
    settings = {name: known[name] for name in ["client_id", "client_secret"]}
    settings.update(issuer=issuer, ca_pem=Path(trusted).read_text())
    (directory / "oidc.json").write_text(json.dumps(settings))
    ctl("web", "enable", "--oidc", directory / "oidc.json", "--role", "oidc:storage=operate")

    def begin(browser):
        return browser.get("/auth/oidc", allow_redirects=False).headers.get("location", "")

    def visit(browser, groups):
        client.put(f"{issuer}/users/ida", json={"groups": groups}).raise_for_status()
        return client.post(begin(browser), data={"sub": "ida"}, allow_redirects=False).headers["location"]

    until(lambda: begin(web.stranger()).startswith(issuer))
    yield visit
    server.shutdown()


def test_sign_in_by_openid_connect(web, provider):
    browser, victim = web.stranger(), web.stranger()
    callback = provider(browser, ["storage"])
    provider(victim, ["storage"])
    victim.get(callback)
    refused(victim.get("/v1/session"), 401)
    answer = browser.get(callback)
    assert COOKIE in browser.cookies, (answer.url, answer.text)
    session = browser.ask("GET", "/v1/session")
    assert (session["user"], session["role"]) == ("oidc:ida", "operate")


def test_groups_of_the_provider_are_not_those_of_the_node(web, provider):
    browser = web.stranger()
    browser.get(provider(browser, ["csv-admins"]))
    refused(browser.get("/v1/session"), 401)


def test_nobody_speaks_for_the_provider(web, provider):
    forged = {"provider": {"user": "mallory", "groups": ["storage"]}}
    refused(web.browser().post("/v1/session", json=forged), 403)
    for path in ["/v1/session?x", "/v1/session/", "/v1//session", "/auth/password"]:
        assert not web.browser().post(path, json=forged).ok, path
