//! The guest's agent (qemu-ga): its heartbeat, and its help at shutting down.
//!
//! A guest without an agent, or one that boots, never answers; so only silence after an answer counts, and a reset of the guest
//! begins anew. One connection per question: QEMU's channel serves one at a time, and what an earlier question left in it
//! is passed over by `guest-sync-delimited`, whose answer begins with the byte 0xFF.

use crate::freeze::{AGENT_LIMIT, Step};
use csv_resource_base::api::Failure;
use serde_json::{Value, json};
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

/// For an answer. Emulated guests are slow; a silent one costs this much of every thorough look.
const ANSWER_LIMIT: Duration = Duration::from_secs(2);
/// Most that is read of an answer.
const ANSWER_BYTES_MAX: usize = 64 << 10;
/// Before the answer to `guest-sync-delimited`.
const SENTINEL: u8 = 0xff;

/// What is known of the agent.
#[derive(Debug, Default)]
pub(crate) struct Heartbeat {
    last: Option<Instant>,
    resets: u64,
}

impl Heartbeat {
    /// Has it answered since the guest was started?
    pub(crate) fn has_answered(&self) -> bool {
        self.last.is_some()
    }

    /// A guest that has just been started, or was asleep.
    pub(crate) fn begin_anew(&mut self) {
        self.last = None;
    }

    /// The silence so far is not the guest's fault.
    pub(crate) fn excuse(&mut self) {
        self.last = self.last.map(|_| Instant::now());
    }

    pub(crate) fn is_silent_since(&self, asked: Instant) -> bool {
        self.last.is_some_and(|last| last < asked)
    }

    /// Asks for a sign of life.
    ///
    /// # Errors
    /// It has answered before, and has been silent for `timeout`.
    pub(crate) fn check(&mut self, socket: &Path, timeout: Duration, resets: u64) -> Result<(), Failure> {
        if resets != self.resets {
            (self.resets, self.last) = (resets, None);
        }
        match ping(socket) {
            Ok(_) => self.last = Some(Instant::now()),
            Err(why) => {
                if let Some(silent) = self.last.map(|last| last.elapsed()).filter(|time| *time >= timeout) {
                    return Err(Failure::new(format!(
                        "the guest agent has been silent for {} s ({why}); the guest is considered hung",
                        silent.as_secs()
                    )));
                }
            }
        }
        Ok(())
    }
}

/// Succeeds if the agent responds.
pub(crate) fn ping(socket: &Path) -> Result<Value, String> {
    ask(socket, &json!({ "execute": "guest-ping" }))
}

/// Asks the guest to shut itself down; there is no answer.
pub(crate) fn shut_down(socket: &Path) -> Result<(), String> {
    ask(socket, &json!({ "execute": "guest-shutdown", "arguments": { "mode": "powerdown" } }))
        .map(drop)
        .or_else(|error| if error == NO_ANSWER { Ok(()) } else { Err(error) })
}

/// The guest's network interfaces, as the agent reports them.
pub(crate) fn interfaces(socket: &Path) -> Result<Value, String> {
    ask(socket, &json!({ "execute": "guest-network-get-interfaces" }))
}

/// Freezes or thaws the guest's file systems.
pub(crate) fn freezer(socket: std::path::PathBuf) -> impl Fn(Step) -> Result<(), Failure> {
    move |step| {
        let command = if step == Step::Freeze { "guest-fsfreeze-freeze" } else { "guest-fsfreeze-thaw" };
        let reply = ask_within(&socket, &json!({ "execute": command }), AGENT_LIMIT);
        reply.map(drop).map_err(|why| Failure::new(format!("{command} has failed in the guest agent: {why}")))
    }
}

const NO_ANSWER: &str = "it does not answer";

fn ask(socket: &Path, command: &Value) -> Result<Value, String> {
    ask_within(socket, command, Duration::ZERO)
}

/// The command may take `extra` longer than an ordinary one, once the agent has responded at all.
fn ask_within(socket: &Path, command: &Value, extra: Duration) -> Result<Value, String> {
    let said = |error: std::io::Error| {
        if matches!(error.kind(), std::io::ErrorKind::WouldBlock | std::io::ErrorKind::TimedOut) {
            return NO_ANSWER.to_owned();
        }
        error.to_string()
    };
    let mut stream = UnixStream::connect(socket).map_err(said)?;
    let deadline = Instant::now() + ANSWER_LIMIT;
    stream.set_write_timeout(Some(ANSWER_LIMIT)).map_err(said)?;
    synchronize(&mut stream, deadline).map_err(said)?;
    stream.write_all(format!("{command}\n").as_bytes()).map_err(said)?;
    let line = read_line(&mut stream, deadline + extra, false).map_err(said)?;
    let answer: Value = serde_json::from_slice(&line).map_err(|error| error.to_string())?;
    if let Some(error) = answer.get("error") {
        return Err(error["desc"].as_str().unwrap_or("it rejected the request").to_owned());
    }
    Ok(answer["return"].clone())
}

/// Skips the replies to earlier requests. A guest that is booting or busy sends them after their callers have timed out,
/// so each synchronization needs an ID of its own.
fn synchronize(stream: &mut UnixStream, deadline: Instant) -> std::io::Result<()> {
    // 53 bits are exact in every JSON parser.
    let id = rand::random::<u64>() >> 11;
    let request = json!({ "execute": "guest-sync-delimited", "arguments": { "id": id } });
    stream.write_all(&[&[SENTINEL], format!("{request}\n").as_bytes()].concat())?;
    loop {
        let line = read_line(stream, deadline, true)?;
        if serde_json::from_slice::<Value>(&line).is_ok_and(|reply| reply["return"] == id) {
            return Ok(());
        }
        if Instant::now() >= deadline {
            return Err(std::io::ErrorKind::TimedOut.into());
        }
    }
}

/// The next line; with `sentinel`, everything up to 0xFF is passed over.
fn read_line(stream: &mut UnixStream, deadline: Instant, sentinel: bool) -> std::io::Result<Vec<u8>> {
    let (mut line, mut begun) = (Vec::new(), !sentinel);
    let mut byte = [0];
    for _ in 0..ANSWER_BYTES_MAX {
        let left = deadline.saturating_duration_since(Instant::now());
        stream.set_read_timeout(Some(left.max(Duration::from_millis(1))))?;
        if stream.read(&mut byte)? == 0 {
            return Err(std::io::ErrorKind::UnexpectedEof.into());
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

    /// An agent that has something left from an earlier question in its channel.
    fn agent(listener: UnixListener) -> std::thread::JoinHandle<()> {
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            stream.write_all(b"{\"return\": \"of an earlier que").unwrap();
            let mut lines = BufReader::new(stream.try_clone().unwrap());
            let mut line = Vec::new();
            while lines.read_until(b'\n', &mut line).unwrap() > 0 {
                let text: Vec<u8> = line.drain(..).filter(|byte| *byte != SENTINEL).collect();
                let command: Value = serde_json::from_slice(&text).unwrap();
                let answer = if command["execute"] == "guest-ping" {
                    "{\"return\": {}}\n".into()
                } else {
                    format!("\u{0}{{\"return\": {}}}\n", command["arguments"]["id"])
                };
                let mut bytes = answer.into_bytes();
                if bytes[0] == 0 {
                    bytes[0] = SENTINEL;
                }
                stream.write_all(&bytes).unwrap();
            }
        })
    }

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
        assert!(ping(&path).is_err());
        assert_eq!(interfaces(&path), Ok(json!(["eth0"])));
        server.join().unwrap();
    }

    #[test]
    fn an_agent_that_sends_only_other_replies_times_out() {
        let (mut ours, mut theirs) = UnixStream::pair().unwrap();
        let server = std::thread::spawn(move || while theirs.write_all(&sync_reply(&Value::Null)).is_ok() {});
        let error = synchronize(&mut ours, Instant::now() + Duration::from_millis(50)).unwrap_err();
        assert!(
            matches!(error.kind(), std::io::ErrorKind::TimedOut | std::io::ErrorKind::WouldBlock),
            "{error}"
        );
        drop(ours);
        server.join().unwrap();
    }

    #[test]
    fn silence_counts_only_after_an_answer_and_until_a_reset() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("agent");
        let mut heartbeat = Heartbeat::default();
        assert_eq!(heartbeat.check(&path, Duration::ZERO, 0), Ok(()), "nobody has ever answered");
        let server = agent(UnixListener::bind(&path).unwrap());
        assert_eq!(heartbeat.check(&path, Duration::ZERO, 0), Ok(()));
        assert!(heartbeat.has_answered());
        server.join().unwrap();
        assert_eq!(heartbeat.check(&path, Duration::from_secs(3600), 0), Ok(()));
        let error = heartbeat.check(&path, Duration::ZERO, 0).unwrap_err();
        assert!(error.to_string().contains("silent"), "{error}");
        assert_eq!(heartbeat.check(&path, Duration::ZERO, 1), Ok(()), "the guest was reset");
    }
}
