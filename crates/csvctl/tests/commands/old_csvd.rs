//! csvctl against a csvd that was not restarted after an upgrade.

use crate::csvctl;
use std::io::{Read, Write};
use std::os::unix::net::UnixListener;

#[test]
fn an_older_csvd_gets_no_request_and_is_named_as_the_cause() {
    let (dir, (sender, requests)) = (tempfile::tempdir().unwrap(), std::sync::mpsc::channel());
    std::fs::write(dir.path().join("csv.toml"), format!("[local]\nnode = 'n1'\nrun_dir = {:?}", dir.path()))
        .unwrap();
    let listener = UnixListener::bind(dir.path().join("api.http")).unwrap();
    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let mut request = [0; 8192];
            let length = client.read(&mut request).unwrap();
            let (route, _) = str::from_utf8(&request[..length]).unwrap().split_once(" HTTP").unwrap();
            sender.send(route.to_owned()).unwrap();
            client.write_all(b"HTTP/1.0 200 OK\r\ncontent-length: 2\r\n\r\n{}").unwrap();
        }
    });
    let run = |line| csvctl(dir.path(), line).output().unwrap();
    for line in [
        "cluster token --minutes 5 --uses 3",
        "group online g",
        "node list",
        "volume state",
        "volume create --name W --lun none",
    ] {
        let output = run(line);
        let error = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(1), "{line}");
        assert!(error.starts_with("csvctl: csvd is older than csvctl"), "{line}: {error}");
        assert!(error.contains("systemctl show -p MainPID"), "{line}: {error}");
        assert_eq!(Vec::from_iter(requests.try_iter()), ["GET /v1/session"], "{line}");
    }
    assert!(run("api GET /v1/nodes").status.success());
    // csvd.service runs this to stop the old csvd, so it must not need the API.
    assert!(String::from_utf8(run("node stop --groups-only").stderr).unwrap().contains("csvd.sock"));
}
