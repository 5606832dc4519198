//! csvctl in a pipeline.

use std::process::Command;

#[test]
fn it_ends_quietly_when_nobody_reads() {
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut csvctl = Command::new(env!("CARGO_BIN_EXE_csvctl"));
    let ended = csvctl.args(["lab", "list", "--json"]).stdout(writer).output().unwrap();
    assert_eq!((ended.status.code(), String::from_utf8_lossy(&ended.stderr).as_ref()), (Some(141), ""));
}
