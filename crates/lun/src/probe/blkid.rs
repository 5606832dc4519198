//! A second opinion before a LUN is formatted. util-linux knows many more formats than `signatures.rs`.

use crate::format::find_program;
use std::path::Path;
use std::process::{Command, Stdio};

/// blkid's exit status for several signatures that contradict each other.
const AMBIVALENT: i32 = 8;

/// What blkid recognises, in words with an article. `None` also if it cannot run.
pub(super) fn find(device: &Path) -> Option<String> {
    let mut blkid = Command::new(find_program("blkid")?);
    blkid.args(["--probe", "--output=value", "--match-tag=TYPE", "--match-tag=PTTYPE", "--"]);
    let output = blkid.arg(device).stdin(Stdio::null()).output().ok()?;
    if output.status.code() == Some(AMBIVALENT) {
        return Some("several signatures (`wipefs --no-act` lists them)".to_owned());
    }
    String::from_utf8_lossy(&output.stdout)
        .lines()
        .next()
        .map(|kind| format!("a signature of the type {kind}"))
}
