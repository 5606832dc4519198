//! A socket in front of the API that lets a test see and replace requests.

use crate::Cluster;
use std::io::{Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};

/// Returns the directory with the `csv.toml` that leads to the proxy.
pub(crate) fn start(
    cluster: &Cluster,
    mut rewrite: impl FnMut(&str) -> String + Send + 'static,
) -> tempfile::TempDir {
    let (dir, api) = (tempfile::tempdir().unwrap(), cluster.dir.path().join("api.http"));
    std::fs::write(dir.path().join("csv.toml"), format!("[local]\nnode = 'n1'\nrun_dir = {:?}", dir.path()))
        .unwrap();
    let listener = UnixListener::bind(dir.path().join("api.http")).unwrap();
    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            // csvctl sends a request in one write.
            let (mut request, mut server) = ([0; 8192], UnixStream::connect(&api).unwrap());
            let length = client.read(&mut request).unwrap();
            server.write_all(rewrite(str::from_utf8(&request[..length]).unwrap()).as_bytes()).unwrap();
            std::io::copy(&mut server, &mut client).unwrap();
        }
    });
    dir
}

/// A request to which the API answers 404.
pub(crate) const NOTHING: &str = "GET /v1/tasks/none HTTP/1.0\r\n\r\n";
