//! SMB client worker of csvfs: one SMB connection, driven over the Unix socket on standard input. Started by the
//! pool in `csv-smb`, of no use by hand. Ends when the socket closes.

use anyhow::Context;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;

fn main() -> anyhow::Result<()> {
    let socket = std::io::stdin()
        .as_fd()
        .try_clone_to_owned()
        .context("cannot use the socket on standard input; csv-smbc is started by csvfs, not manually")?;
    csv_smb::serve::serve(UnixStream::from(socket)).context("the connection to csvfs was lost")
}
