"""Mail with STARTTLS and webhooks over HTTPS, against servers on the loopback interface of n1."""

import os
import shutil
import ssl
import threading

import pytest
from aiosmtpd.controller import Controller
from aiosmtpd.smtp import AuthResult
from lab import certificate, ctl, refused
from werkzeug import Request, Response
from werkzeug.serving import make_server

HOST = "127.0.0.1"
TEST = "/v1/notifications/test"
WAIT = {"Prefer": "wait=100"}


class Inbox:
    def __init__(self):
        self.recipients, self.logins, self.alerts = [], [], []

    def authenticate(self, _server, _session, _envelope, _mechanism, login):
        self.logins.append((login.login, login.password))
        return AuthResult(success=True)

    async def handle_RCPT(self, _server, _session, envelope, address, _options):
        if address.startswith("gone@"):
            return "550 no such mailbox"
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, _server, _session, envelope):
        self.recipients += envelope.rcpt_tos
        return "250 OK"

    @Request.application
    def webhook(self, request):
        self.alerts += [alert["kind"] for alert in request.json["begun"]]
        return Response()


@pytest.fixture(params=["trusted", "unknown"])
def servers(request, tmp_path):
    """Returns the inbox, and whether the nodes trust the certificate of its servers."""
    files = certificate(tmp_path / "server", [HOST])
    is_trusted = request.param == "trusted"
    trusted = files[0] if is_trusted else certificate(tmp_path / "other", [HOST])[0]
    shutil.copyfile(trusted, os.environ["CSV_TEST_TRUSTED"])
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(*files)
    inbox = Inbox()
    tls = {"tls_context": context, "require_starttls": True, "authenticator": inbox.authenticate}
    mail = Controller(inbox, hostname=HOST, port=587, server_hostname="mail", ready_timeout=60, **tls)
    hook = make_server(HOST, 443, inbox.webhook, ssl_context=context)
    mail.start()
    threading.Thread(target=hook.serve_forever, daemon=True).start()
    yield inbox, is_trusted
    ctl("alert", "notify", "--nobody")
    mail.stop()
    hook.shutdown()
    hook.server_close()


def test_mail_needs_a_trusted_server_and_survives_a_rejected_address(admin, servers):
    inbox, is_trusted = servers
    server = ["--smtp", f"smtp://cluster:secret@{HOST}:587?tls=required", "--from", "cluster@example.org"]
    ctl("alert", "notify", *server, "--to", "gone@example.org", "--to", "storage@example.org")
    answer = admin.post(TEST, headers=WAIT)
    assert "secret" not in answer.text
    if is_trusted:
        assert "gone@example.org" in answer.text, answer.text
        assert set(inbox.recipients) == {"storage@example.org"}
        assert set(inbox.logins) == {(b"cluster", b"secret")}
    else:
        refused(answer, 409, "certificate")
        assert inbox.logins == inbox.recipients == []


def test_a_webhook_needs_a_trusted_server(admin, servers):
    inbox, is_trusted = servers
    ctl("alert", "notify", "--webhook", f"https://{HOST}/secret")
    answer = admin.post(TEST, headers=WAIT)
    assert "secret" not in answer.text
    if is_trusted:
        assert answer.ok and "test" in inbox.alerts, answer.text
    else:
        refused(answer, 409, "certificate")
        assert inbox.alerts == []
