//! csvctl in a pipeline.

use crate::Cluster;
use std::process::Command;

#[test]
fn it_ends_quietly_when_nobody_reads() {
    csv_test_support::unless_privileged();
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut csvctl = Command::new(env!("CARGO_BIN_EXE_csvctl"));
    let ended = csvctl.args(["lab", "list", "--json"]).stdout(writer).output().unwrap();
    assert_eq!((ended.status.code(), String::from_utf8_lossy(&ended.stderr).as_ref()), (Some(141), ""));
}

#[test]
fn text_is_wrapped_when_json_is_requested() {
    let cluster = Cluster::new();
    assert!(cluster.json("completions bash")["script"].as_str().unwrap().contains("--anti-affinity"));
    assert!(cluster.json("api GET /metrics").as_str().unwrap().starts_with("# HELP"));
    assert!(cluster.ok("api GET /metrics").starts_with("# HELP"));
}

#[test]
fn a_usage_error_escapes_the_argument() {
    Cluster::new().expect(2, "group maintenance vm o\u{202e}n", &["o\\u202en"]);
}
