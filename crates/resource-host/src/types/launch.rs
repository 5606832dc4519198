//! The last step before a program of a resource: csv-rhs runs itself, becomes the leader of a new session and the user that
//! the program is to run as, and then the program. So nothing has to be done between fork and exec in the host, which
//! has threads.
//!
//! Arguments: `--launch USER DIRECTORY PROGRAM ARGUMENT...`, user and directory empty for those of the host.

use std::ffi::{CString, OsString};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

/// First argument of csv-rhs.
pub const LAUNCH: &str = "--launch";
/// Precedes the names of the program's environment variables, so that one such as `LD_LIBRARY_PATH` does not affect its launchers.
pub(super) const VARIABLE_PREFIX: &str = "CSV_LAUNCH_";

/// Becomes the program. Returns only when it cannot, with the reason.
pub fn launch(mut args: impl Iterator<Item = OsString>) -> String {
    let user = args.next().unwrap_or_default();
    let directory = args.next().unwrap_or_default();
    let Some(program) = args.next() else { return "no executable specified".to_owned() };
    if let Err(e) = nix::unistd::setsid() {
        return format!("setsid: {e}");
    }
    if let Err(e) = become_user(&user.to_string_lossy()) {
        return e;
    }
    let mut command = Command::new(&program);
    command.args(args).stdin(Stdio::null());
    for (carrier, value) in std::env::vars_os() {
        if let Some(name) = carrier.to_str().and_then(|carrier| carrier.strip_prefix(VARIABLE_PREFIX)) {
            command.env_remove(&carrier).env(name, value);
        }
    }
    if !directory.is_empty() {
        command.current_dir(&directory);
    }
    let e = command.exec();
    format!("cannot run {} in {}: {e}", program.to_string_lossy(), Path::new(&directory).display())
}

fn become_user(name: &str) -> Result<(), String> {
    if name.is_empty() {
        return Ok(());
    }
    let user = nix::unistd::User::from_name(name).map_err(|e| format!("user {name}: {e}"))?;
    let user = user.ok_or_else(|| format!("user {name} does not exist on this node"))?;
    let c_name = CString::new(name).map_err(|e| format!("user {name}: {e}"))?;
    nix::unistd::initgroups(&c_name, user.gid)
        .map_err(|e| format!("cannot set the groups of user {name}: {e}"))?;
    nix::unistd::setgid(user.gid).map_err(|e| format!("cannot set the primary group of user {name}: {e}"))?;
    nix::unistd::setuid(user.uid).map_err(|e| format!("cannot switch to user {name}: {e}"))
}
