//! Connections to the screens and serial lines of this node's guests. csvd passes their bytes on without interpreting them.

use super::Groups;
use anyhow::{Context, Result, anyhow, bail, ensure};
use base64::prelude::{BASE64_STANDARD as BASE64, Engine as _};
use csv_api_client::model::LineKind;
use csv_requests::groups::LineStep;
use csv_vm::verb::Verb;
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::FileTypeExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::{Notify, watch};
use tokio::time::timeout;
use uuid::Uuid;

/// Nothing waits longer for a guest.
pub(super) const STEP_LIMIT: Duration = Duration::from_secs(10);
/// A line that is not read for this long is closed.
const IDLE_LIMIT: Duration = Duration::from_secs(30);
const CLOSE_LIMIT: Duration = Duration::from_secs(2);
const LINES_MAX: usize = 32;
const READ_BYTES_MAX: usize = 128 << 10;
/// The port of VNC's display 0 (RFC 6143, 2).
const VNC_PORT: u16 = 5900;
const ENDED: &str = "the connection to the guest was closed; it may have moved or stopped";

#[derive(Debug)]
struct Line {
    file: AsyncFd<File>,
    /// The VM, if this is its serial line.
    serial_of: Option<String>,
    read_from: Notify,
    /// QEMU serves one user of a serial line at a time, so a read that waits must not keep a closed line open.
    closed: watch::Sender<bool>,
}

impl Line {
    async fn read(&self) -> Result<Vec<u8>> {
        self.read_from.notify_one();
        let (mut bytes, mut closed) = (vec![0; READ_BYTES_MAX], self.closed.subscribe());
        let count = tokio::select! {
            count = self.file.async_io(Interest::READABLE, |mut file| file.read(&mut bytes)) => count.context(ENDED)?,
            _ = closed.wait_for(|closed| *closed) => 0,
            () = tokio::time::sleep(STEP_LIMIT) => return Ok(Vec::new()),
        };
        ensure!(count > 0, ENDED);
        bytes.truncate(count);
        Ok(bytes)
    }

    async fn write(&self, mut bytes: &[u8]) -> Result<()> {
        while !bytes.is_empty() {
            bytes = &bytes[self
                .file
                .async_io(Interest::WRITABLE, |mut file| file.write(bytes))
                .await
                .context(ENDED)?..];
        }
        Ok(())
    }
}

#[derive(Debug, Default)]
pub(super) struct Lines(Mutex<BTreeMap<Uuid, Arc<Line>>>);

/// QEMU would make a second user of a serial line wait, and pass that input to the guest when the first has left.
fn check_free(open: &BTreeMap<Uuid, Arc<Line>>, serial_of: Option<&String>) -> Result<()> {
    match serial_of.filter(|vm| open.values().any(|line| line.serial_of.as_ref() == Some(vm))) {
        Some(vm) => bail!(
            "the serial line of {vm} is in use by another user or window; it is free when that closes it"
        ),
        None => Ok(()),
    }
}

impl Lines {
    /// A page that is reloaded closes its line at about the same time as it opens the next.
    async fn await_free(&self, serial_of: Option<&String>) -> Result<()> {
        let began = tokio::time::Instant::now();
        loop {
            match check_free(&self.0.lock(), serial_of) {
                Err(_) if began.elapsed() < CLOSE_LIMIT => {}
                outcome => return outcome,
            }
            tokio::time::sleep(CLOSE_LIMIT / 20).await;
        }
    }

    fn add(self: &Arc<Self>, id: Uuid, fd: OwnedFd, serial_of: Option<String>) -> Result<()> {
        // SAFETY: The file owns its descriptor, and is never replaced or given out mutably.
        let file = unsafe { AsyncFd::register(File::from(fd)) }?;
        let line =
            Arc::new(Line { file, serial_of, read_from: Notify::new(), closed: watch::Sender::new(false) });
        let (mut open, lines) = (self.0.lock(), self.clone());
        ensure!(
            open.len() < LINES_MAX,
            "{LINES_MAX} screens and serial lines are open on the guest's node; close one"
        );
        check_free(&open, line.serial_of.as_ref())?;
        open.insert(id, line.clone());
        tokio::spawn(async move {
            while timeout(IDLE_LIMIT, line.read_from.notified()).await.is_ok() && !*line.closed.borrow() {}
            lines.close(id);
        });
        Ok(())
    }

    fn get(&self, id: Uuid) -> Result<Arc<Line>> {
        self.0.lock().get(&id).cloned().context(ENDED)
    }

    fn close(&self, id: Uuid) {
        if let Some(line) = self.0.lock().remove(&id) {
            line.closed.send_replace(true);
            line.read_from.notify_one();
        }
    }
}

impl Lines {
    /// Returns what was read, in Base64.
    pub(super) async fn execute(self: &Arc<Self>, groups: &Groups, step: LineStep) -> Result<String> {
        match step {
            LineStep::Open { id, machine, kind } => {
                let serial_of = (kind == LineKind::Serial).then(|| machine.clone());
                self.await_free(serial_of.as_ref()).await?;
                let paths = groups
                    .control(&machine, Verb::Paths.name(), serde_json::json!({}), STEP_LIMIT)
                    .await
                    .map_err(|why| anyhow!("{machine}: {why}"))?;
                let (key, lack) = match kind {
                    LineKind::Screen => (
                        "screen",
                        "screen; to add one, set the property vnc or, in libvirt, add graphics of type vnc",
                    ),
                    LineKind::Serial => ("serial", "serial line"),
                };
                let address = paths[key].as_str().with_context(|| format!("{machine} has no {lack}"))?;
                let fd = timeout(STEP_LIMIT, connect(address))
                    .await?
                    .with_context(|| format!("{machine} is not responding at {address}"))?;
                self.add(id, fd, serial_of)?;
            }
            LineStep::Read { id } => {
                return Ok(BASE64.encode(self.get(id)?.read().await.inspect_err(|_| self.close(id))?));
            }
            LineStep::Write { id, base64 } => {
                let bytes = BASE64.decode(base64).context("the input is not valid Base64")?;
                timeout(STEP_LIMIT, self.get(id)?.write(&bytes))
                    .await
                    .context("the guest is not accepting input")??;
            }
            LineStep::Close { id } if self.get(id).is_err() => return Ok(LineStep::NOT_OPEN.to_owned()),
            LineStep::Close { id } => self.close(id),
        }
        Ok(String::new())
    }
}

/// Connects to a pseudo-terminal, a socket, or `HOST:DISPLAY` of VNC. What it returns does not block.
async fn connect(address: &str) -> Result<OwnedFd> {
    let open = |flags| rustix::fs::open(address, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty());
    if address.strip_prefix("/dev/pts/").is_some_and(|number| number.parse::<u32>().is_ok()) {
        return Ok(open(OFlags::RDWR | OFlags::NOCTTY | OFlags::NONBLOCK)?);
    }
    if address.starts_with('/') {
        // A guest that has broken into its QEMU could put a link to one of root's sockets there.
        let held = File::from(open(OFlags::PATH)?);
        ensure!(held.metadata()?.file_type().is_socket(), "not a socket");
        return Ok(UnixStream::connect(format!("/proc/self/fd/{}", held.as_raw_fd()))
            .await?
            .into_std()?
            .into());
    }
    let Some(place) = vnc_place(address) else { bail!("not a VNC display") };
    let stream = TcpStream::connect(place).await?;
    stream.set_nodelay(true)?;
    Ok(stream.into_std()?.into())
}

fn vnc_place(address: &str) -> Option<(&str, u16)> {
    let (host, display) = address.split(',').next()?.rsplit_once(':')?;
    let host = if host.is_empty() { "127.0.0.1" } else { host.trim_matches(['[', ']']) };
    Some((host, VNC_PORT.checked_add(display.parse().ok()?)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncReadExt;

    #[test]
    fn displays_are_ports() {
        assert_eq!(vnc_place(":1"), Some(("127.0.0.1", 5901)));
        assert_eq!(vnc_place("[::1]:0,share=ignore"), Some(("::1", 5900)));
        assert_eq!(vnc_place(":65000"), None);
    }

    #[tokio::test]
    async fn no_link_is_followed_and_closing_frees_the_guest_while_a_read_waits() {
        let dir = tempfile::tempdir().unwrap();
        let [socket, link] = ["socket", "link"].map(|name| dir.path().join(name).display().to_string());
        let guest = tokio::net::UnixListener::bind(&socket).unwrap();
        std::os::unix::fs::symlink(&socket, &link).unwrap();
        assert!(connect(&link).await.is_err());

        let (lines, id) = (Arc::<Lines>::default(), Uuid::nil());
        lines.add(id, connect(&socket).await.unwrap(), Some("vm".into())).unwrap();
        let second = lines.add(Uuid::max(), connect(&socket).await.unwrap(), Some("vm".into()));
        assert!(second.unwrap_err().to_string().contains("in use"));
        let line = lines.get(id).unwrap();
        line.write(b"typed").await.unwrap();
        let (read, ()) = tokio::join!(async move { line.read().await }, async { lines.close(id) });
        assert!(read.is_err());
        let mut heard = String::new();
        guest.accept().await.unwrap().0.read_to_string(&mut heard).await.unwrap();
        assert_eq!(heard, "typed");
    }
}
