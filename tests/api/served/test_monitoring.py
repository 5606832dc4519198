"""Metrics, what packaging/monitoring makes of them, the cluster's own alerts, and the archive for support."""

import email
import email.policy
import json
import re
import shutil
import tarfile
import threading
from pathlib import Path

from aiosmtpd.controller import Controller
from lab import ROOT, certificate, ctl, on, run, until
from werkzeug import Request, Response
from werkzeug.serving import make_server

PROMTOOL = shutil.which("promtool") or ROOT / "target/tools/bin/promtool"
MONITORING = ROOT / "packaging/monitoring"
PAGE = ROOT / "docs/monitoring.md"
REFERENCE = ROOT / "docs/reference/metrics.md"


def test_promtool_takes_rules_dashboard_and_configuration(tmp_path):
    run(PROMTOOL, "test", "rules", MONITORING / "alerts.test.yml")
    panels = json.loads((MONITORING / "dashboard.json").read_text().replace("$__rate_interval", "1m"))[
        "panels"
    ]
    queries = [target["expr"] for panel in panels for target in panel["targets"]]
    rules = [{"record": f"query{number}", "expr": query} for number, query in enumerate(queries)]
    (tmp_path / "queries").write_text(json.dumps({"groups": [{"name": "dashboard", "rules": rules}]}))
    run(PROMTOOL, "check", "rules", tmp_path / "queries")
    (tmp_path / "config").write_text(re.search("```yaml(.*?)```", PAGE.read_text(), re.S)[1])
    run(PROMTOOL, "check", "config", "--syntax-only", tmp_path / "config")


def test_every_metric_that_is_named_is_there(admin):
    on("n1", "dd", "if=/dev/zero", "of=/ClusterStorage/Volume1/counted", "bs=4k", "count=9", "oflag=direct")
    for line in [
        r'csv_io_duration_seconds_count{.*"write"} [1-9]',
        r'csv_volume_mode{.*"block-redirected"} 1',
    ]:
        metrics = until(lambda: re.search(line, admin.get("/metrics").text)).string
    run(PROMTOOL, "check", "metrics", input=metrics)
    for file in [MONITORING / "alerts.yml", MONITORING / "dashboard.json", PAGE, REFERENCE]:
        assert set(re.findall(r"csv_\w+", file.read_text())) <= set(re.findall(r"csv_\w+", metrics)), file
    assert [name for name in re.findall(r"# TYPE (\w+)", metrics) if name not in REFERENCE.read_text()] == []


class Inbox:
    """A mail server's handler and a webhook."""

    def __init__(self):
        self.mails, self.alerts = [], []

    async def handle_DATA(self, _server, _session, envelope):
        self.mails.append(
            email.message_from_bytes(envelope.content, policy=email.policy.default).get_content()
        )
        return "250 OK"

    @Request.application
    def webhook(self, request):
        self.alerts += request.json["begun"]
        return Response()


def test_a_redirected_volume_is_told_by_mail_and_webhook(web):
    inbox, here = Inbox(), web.addresses["n1"]
    Controller(inbox, hostname=here, port=25, server_hostname="mail", ready_timeout=60).start()
    threading.Thread(target=make_server(here, 80, inbox.webhook).serve_forever, daemon=True).start()
    mail = ["--smtp", f"smtp://{here}", "--from", "cluster@example.org", "--to", "storage@example.org"]
    ctl("alert", "notify", *mail, "--webhook", f"http://{here}/old", "--redirected-after-s", "1")
    ctl("alert", "notify", "--unset", "webhook")
    assert json.loads(ctl("alert", "notify"))["webhook"] is None
    ctl("alert", "notify", "--webhook", f"http://{here}/hook")
    ctl("alert", "test")
    assert "test" in [alert["kind"] for alert in inbox.alerts]
    until(lambda: any("n3 (it has no path to the LUN)" in mail for mail in inbox.mails))
    until(lambda: ("redirected", "Volume1") in [(alert["kind"], alert["subject"]) for alert in inbox.alerts])


def test_the_archive_for_support_has_no_secrets(web, tmp_path):
    own, key = certificate(tmp_path / "own", web.addresses.values())
    web.enable("--certificate", own, "--key", key)
    admin, canary = web.program("administer"), "canary-4711"
    admin.ask("PUT", "/v1/notifications", {"webhook": f"http://127.0.0.1:9/{canary}"})
    admin.ask("PUT", "/v1/groups/secretive", {})
    resource = {
        "kind": "GenericApplication",
        "group": "secretive",
        "properties": {"command": f"/bin/echo {canary}"},
    }
    admin.ask("PUT", "/v1/resources/secretive", resource)
    until(lambda: admin.ask("GET", "/v1/events?audit=true&text=resources/secretive"))
    ctl("diagnose", "--out", tmp_path / "report.tar.gz")
    with tarfile.open(tmp_path / "report.tar.gz") as archive:
        told = {file.name: archive.extractfile(file).read().decode() for file in archive if file.isfile()}
    assert any("Volume1" in text for text in told.values())
    told.update({path: web.program("read").get(path).text for path in ["/v1/events", "/v1/resources"]})
    secrets = [canary, "PRIVATE KEY", Path(key).read_text().splitlines()[2], *web.tokens.values()]
    secrets.append(on("n1", "cat", "/etc/csv/secrets/smb.password"))
    assert [(name, secret) for name, text in told.items() for secret in secrets if secret in text] == []
