//! The socket of a built-in VM's guest agent (qemu-ga).
//!
//! Each request has its own connection, since QEMU's channel serves one at a time. What an earlier request has left in it is skipped by
//! `guest-sync-delimited`, whose answer begins with the byte 0xFF.

use crate::agent::{Channel, Error, FREEZE_LIMIT, THAW_LIMIT};
use serde_json::{Value, json};
use std::io::{ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// For an answer. Emulated guests are slow; a silent one costs this much of every thorough look.
const ANSWER_LIMIT: Duration = Duration::from_secs(2);
/// Most that is read of an answer.
const ANSWER_BYTES_MAX: usize = 64 << 10;
/// Before the answer to `guest-sync-delimited`.
const SENTINEL: u8 = 0xff;

/// For a busy agent that has answered before to take a freeze.
const BUSY_LIMIT: Duration = Duration::from_secs(20);
/// How soon an abandoned request frees the channel.
const ABANDON_CHECK: Duration = Duration::from_millis(200);

#[derive(Debug, Clone)]
pub(crate) struct Socket {
    pub(crate) path: PathBuf,
    pub(crate) is_responsive: bool,
}

impl Socket {
    pub(crate) fn ping(&self) -> Result<Value, Error> {
        self.ask("guest-ping", &json!({}))
    }

    /// The agent does not answer this.
    pub(crate) fn shut_down(&self) {
        let _the_button_follows = self.ask("guest-shutdown", &json!({ "mode": "powerdown" }));
    }

    pub(crate) fn interfaces(&self) -> Result<Value, Error> {
        self.ask("guest-network-get-interfaces", &json!({}))
    }

    fn ask(&self, command: &str, arguments: &Value) -> Result<Value, Error> {
        let deadline = Instant::now() + ANSWER_LIMIT;
        let is_over = || Instant::now() >= deadline;
        execute(&mut self.connect(&is_over)?, command, arguments, &is_over)
    }

    fn connect(&self, is_over: &dyn Fn() -> bool) -> Result<UnixStream, Error> {
        let connect = || {
            let mut stream = UnixStream::connect(&self.path)?;
            stream.set_write_timeout(Some(ANSWER_LIMIT))?;
            stream.set_read_timeout(Some(ABANDON_CHECK))?;
            synchronize(&mut stream, is_over).map(|()| stream)
        };
        connect().map_err(|error| Error::Unsent(in_words(&error)))
    }
}

impl Channel for Socket {
    fn set_frozen(&self, frozen: bool, is_abandoned: &AtomicBool) -> Result<(), Error> {
        let began = Instant::now();
        let is_over = |limit| is_abandoned.load(Ordering::Acquire) || began.elapsed() >= limit;
        let mut stream =
            self.connect(&|| is_over(if self.is_responsive || !frozen { BUSY_LIMIT } else { ANSWER_LIMIT }))?;
        // A thaw goes out even then, since the guest may be about to leave.
        if frozen && is_over(FREEZE_LIMIT) {
            return Err(Error::Unsent("it is no longer wanted".into()));
        }
        let command = if frozen { "guest-fsfreeze-freeze" } else { "guest-fsfreeze-thaw" };
        execute(&mut stream, command, &json!({}), &|| is_over(if frozen { FREEZE_LIMIT } else { THAW_LIMIT }))
            .map(drop)
    }

    fn is_frozen(&self) -> Result<bool, Error> {
        Ok(self.ask("guest-fsfreeze-status", &json!({}))? == "frozen")
    }

    fn time(&self) -> Result<Option<SystemTime>, Error> {
        let since_epoch = self.ask("guest-get-time", &json!({}))?.as_u64().map(Duration::from_nanos);
        Ok(since_epoch.and_then(|since| UNIX_EPOCH.checked_add(since)))
    }

    fn set_time(&self) -> Result<(), Error> {
        let deadline = Instant::now() + ANSWER_LIMIT;
        let is_over = || Instant::now() >= deadline;
        let mut stream = self.connect(&is_over)?;
        let now_ns = UNIX_EPOCH.elapsed().ok().and_then(|since| u64::try_from(since.as_nanos()).ok());
        execute(&mut stream, "guest-set-time", &json!({ "time": now_ns }), &is_over).map(drop)
    }
}

fn in_words(error: &std::io::Error) -> String {
    if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) {
        return "it does not answer".to_owned();
    }
    error.to_string()
}

fn execute(
    stream: &mut UnixStream,
    command: &str,
    arguments: &Value,
    is_over: &dyn Fn() -> bool,
) -> Result<Value, Error> {
    let mut exchange = || {
        stream
            .write_all(format!("{}\n", json!({ "execute": command, "arguments": arguments })).as_bytes())?;
        Ok(serde_json::from_slice::<Value>(&read_line(stream, is_over, false)?)?)
    };
    let answer = exchange().map_err(|error| Error::Unanswered(in_words(&error)))?;
    if let Some(error) = answer.get("error") {
        return Err(Error::Refused(error["desc"].as_str().unwrap_or("it rejected the request").to_owned()));
    }
    Ok(answer["return"].clone())
}

/// Skips the replies to earlier requests. A guest that is booting or busy sends them after their callers have timed out,
/// so each synchronization needs an ID of its own.
fn synchronize(stream: &mut UnixStream, is_over: &dyn Fn() -> bool) -> std::io::Result<()> {
    // 53 bits are exact in every JSON parser.
    let id = rand::random::<u64>() >> 11;
    let request = json!({ "execute": "guest-sync-delimited", "arguments": { "id": id } });
    stream.write_all(&[&[SENTINEL], format!("{request}\n").as_bytes()].concat())?;
    loop {
        let line = read_line(stream, is_over, true)?;
        if serde_json::from_slice::<Value>(&line).is_ok_and(|reply| reply["return"] == id) {
            return Ok(());
        }
        if is_over() {
            return Err(ErrorKind::TimedOut.into());
        }
    }
}

/// The next line; with `sentinel`, everything up to 0xFF is passed over.
fn read_line(
    stream: &mut UnixStream,
    is_over: &dyn Fn() -> bool,
    sentinel: bool,
) -> std::io::Result<Vec<u8>> {
    let (mut line, mut begun) = (Vec::new(), !sentinel);
    let mut byte = [0];
    for _ in 0..ANSWER_BYTES_MAX {
        while let Err(error) = stream.read_exact(&mut byte) {
            if error.kind() != ErrorKind::WouldBlock || is_over() {
                return Err(error);
            }
        }
        match byte[0] {
            SENTINEL => {
                begun = true;
                line.clear();
            }
            b'\n' if begun && !line.trim_ascii().is_empty() => return Ok(line),
            other if begun => line.push(other),
            _ => {}
        }
    }
    Err(std::io::ErrorKind::InvalidData.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{BufRead, BufReader};
    use std::os::unix::net::UnixListener;

    fn request(lines: &mut impl BufRead) -> Value {
        let mut line = Vec::new();
        lines.read_until(b'\n', &mut line).unwrap();
        serde_json::from_slice(line.strip_prefix(&[SENTINEL]).unwrap_or(&line)).unwrap()
    }

    /// As qemu-ga does, it first reports the sentinel as an error.
    fn sync_reply(request: &Value) -> Vec<u8> {
        let error = json!({ "error": { "desc": "JSON parse error, stray '\u{fffd}'" } });
        let reply = json!({ "return": request["arguments"]["id"] });
        [format!("{error}\n").as_bytes(), &[SENTINEL], format!("{reply}\n").as_bytes()].concat()
    }

    #[test]
    fn late_replies_to_earlier_requests_are_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("agent");
        let listener = UnixListener::bind(&path).unwrap();
        let server = std::thread::spawn(move || {
            let unanswered = request(&mut BufReader::new(listener.accept().unwrap().0));
            let (mut stream, _) = listener.accept().unwrap();
            let mut lines = BufReader::new(stream.try_clone().unwrap());
            let current = request(&mut lines);
            let torn = b"\xff{\"retu".to_vec();
            stream.write_all(&[sync_reply(&unanswered), torn, sync_reply(&current)].concat()).unwrap();
            assert_eq!(request(&mut lines)["execute"], "guest-network-get-interfaces");
            stream.write_all(b"{\"return\": [\"eth0\"]}\n").unwrap();
        });
        let socket = Socket { path, is_responsive: true };
        assert!(matches!(socket.ping(), Err(Error::Unsent(_))));
        assert_eq!(socket.interfaces(), Ok(json!(["eth0"])));
        server.join().unwrap();
    }

    #[test]
    fn an_agent_that_sends_only_other_replies_times_out() {
        let (mut ours, mut theirs) = UnixStream::pair().unwrap();
        let server = std::thread::spawn(move || while theirs.write_all(&sync_reply(&Value::Null)).is_ok() {});
        let deadline = Instant::now() + Duration::from_millis(50);
        let error = synchronize(&mut ours, &|| Instant::now() >= deadline).unwrap_err();
        assert!(
            matches!(error.kind(), std::io::ErrorKind::TimedOut | std::io::ErrorKind::WouldBlock),
            "{error}"
        );
        drop(ours);
        server.join().unwrap();
    }
}
