//! Commands to a guest's QEMU.

use anyhow::{Context as _, bail};
use serde_json::{Value, json};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

const REPLY_LIMIT: Duration = Duration::from_secs(120);

/// Executes one command on a new connection, and returns its result.
pub(super) fn execute(socket: &Path, command: &str, arguments: &Value) -> anyhow::Result<Value> {
    let stream =
        UnixStream::connect(socket).with_context(|| format!("connecting to {}", socket.display()))?;
    stream.set_read_timeout(Some(REPLY_LIMIT))?;
    let mut lines = BufReader::new(&stream).lines();
    lines.next().context("QEMU sent no greeting")??;
    let mut call = |request: Value| {
        (&stream).write_all(request.to_string().as_bytes())?;
        for line in &mut lines {
            let reply: Value = serde_json::from_str(&line?)?;
            if let Some(error) = reply.get("error") {
                bail!("QEMU refused: {}", error["desc"]);
            }
            if let Some(result) = reply.get("return") {
                return Ok(result.clone());
            }
        }
        bail!("QEMU has exited")
    };
    call(json!({ "execute": "qmp_capabilities" }))?;
    call(json!({ "execute": command, "arguments": arguments }))
}
