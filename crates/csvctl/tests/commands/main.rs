//! Runs csvctl against the real API on a simulated cluster.
#![allow(clippy::unwrap_used, reason = "these are tests")]

mod cluster;
mod groups;
mod imports;
mod old_csvd;
mod output;
mod proxy;
mod resources;
mod rolling_update;
mod routes;
mod vms;

use csv_api_server::simulated::{Bed, Simulated};
use csv_requests::request::ClusterRequest;
use serde_json::{Value, json};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

/// Three nodes. n1 owns the volume `V` and the running VM `vm`.
struct Cluster {
    dir: tempfile::TempDir,
    node: Arc<Simulated>,
}

fn engine(request: &ClusterRequest) -> Option<Value> {
    let request = json!(request);
    let network =
        |name| json!({ "network": name, "nodes": [], "data": false, "migration": false, "unused": false });
    Some(match (request["cluster"].as_str()?, request["resource"].as_str()) {
        ("control", Some("vm")) => {
            json!({ "status": "running", "pid": 4711, "hardware": { "machine": "q35", "cpu": "max" } })
        }
        ("control", Some("halted")) => json!({ "status": "paused", "properties": { "cpus": "2" } }),
        ("control", Some("ended")) => json!({ "status": "off" }),
        ("move-progress", _) => json!({ "resource": "vm", "text": "60 % sent", "percent": 60 }),
        ("networks", _) => json!(["10.0.0.0/24", "10.0.1.0/24"].map(network)),
        ("add-volume", _) if request["name"] == "W" => json!(csv_api_server::simulated::db::Applied::Done),
        ("backup", _) => "the backup".into(),
        ("balance-dry-run", _) => json!({
            "moves": [{ "group": "vm", "from": 1, "to": 2, "why": "busy" }, { "group": "gone", "from": 1, "to": 3, "why": "busy" }],
            "kept": [{ "what": "db", "why": "in maintenance" }],
        }),
        _ => return None,
    })
}

/// csvctl with the `csv.toml` of `dir`. Words are separated by spaces; `''` is the empty word, and `~` a space within one.
fn csvctl(dir: &Path, line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_csvctl"));
    command.current_dir(dir).arg("--config").arg(dir.join("csv.toml"));
    command.args(line.split_whitespace().map(|word| word.replace("''", "").replace('~', " ")));
    command
}

impl Cluster {
    fn new() -> Cluster {
        let (dir, mut bed) = (tempfile::tempdir().unwrap(), Bed::nodes(3));
        bed.volume("V", 1);
        bed.machine("vm", 1);
        let node = Simulated::start(dir.path(), bed, engine).unwrap();
        // A starting node records its hardware, which `refuses` would take for the command's work.
        let is_recorded = (0..6000).any(|_| {
            std::thread::sleep(std::time::Duration::from_millis(10));
            node.change(|bed| bed.db.properties.contains_key("machine-types.n1"))
        });
        assert!(is_recorded, "n1 has not recorded its machine types");
        Cluster { dir, node }
    }

    /// Checks the exit status, and that the output has each of `words`. Runs of spaces count as one.
    #[track_caller]
    fn expect(&self, status: i32, line: &str, words: &[&str]) -> String {
        let output = csvctl(self.dir.path(), line).output().unwrap();
        let all = String::from_utf8([&output.stdout[..], &output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(status), "{line}: {all}");
        let squeezed = Vec::from_iter(all.split(' ').filter(|word| !word.is_empty())).join(" ");
        for word in words {
            assert!(squeezed.contains(word), "{line} lacks {word:?}: {all}");
        }
        String::from_utf8(output.stdout).unwrap()
    }

    #[track_caller]
    fn ok(&self, line: &str) -> String {
        self.expect(0, line, &[])
    }

    /// Checks that the command fails and changes nothing.
    #[track_caller]
    fn refuses(&self, status: i32, line: &str, why: &str) {
        let before = self.node.change(|bed| bed.db.clone());
        self.expect(status, line, &[why]);
        assert!(self.node.change(|bed| bed.db == before), "{line} has changed the database");
    }

    #[track_caller]
    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.ok(&format!("--json {line}"))).unwrap()
    }

    /// Checks that `show` prints each option as it was given.
    #[track_caller]
    fn shows_options(&self, show: &str, options: &str) {
        self.expect(0, show, &Vec::from_iter(options.split("--").map(str::trim)));
    }
}
