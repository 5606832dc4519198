//! A host for tests: its files are in a temporary directory, and its programs are imitated.

use crate::facts::proxmox::{MEMBERS, PLUGIN};
use crate::facts::{System, lvm, try_run};
use crate::setup::proxmox::firewall;
use csv_file_helper::proxmox::STORAGE_LAYER;
use csv_sys::child::Output;
use std::fs;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Duration;

#[derive(Debug)]
pub(crate) struct FakeHost {
    root: tempfile::TempDir,
    calls: Mutex<Vec<String>>,
}

impl FakeHost {
    pub(crate) fn new() -> FakeHost {
        FakeHost { root: tempfile::tempdir().unwrap(), calls: Mutex::default() }
    }

    /// A standalone Proxmox VE node with the plugin.
    pub(crate) fn proxmox() -> FakeHost {
        let host = FakeHost::new();
        host.write(STORAGE_LAYER, "");
        host.write(PLUGIN, "");
        host.write(MEMBERS, "{\n\"nodename\": \"h1\",\n\"version\": 0\n}\n");
        host.write(lvm::CONFIG, "devices {\n\tglobal_filter=[\"r|/dev/zd.*|\",\"r|/dev/rbd.*|\"]\n}\n");
        host
    }

    pub(crate) fn write(&self, path: &str, text: &str) {
        fs::create_dir_all(self.path(path).parent().unwrap()).unwrap();
        fs::write(self.path(path), text).unwrap();
    }

    /// Empty for a missing file.
    pub(crate) fn read(&self, path: &str) -> String {
        fs::read_to_string(self.path(path)).unwrap_or_default()
    }

    /// The command lines of this program so far.
    pub(crate) fn calls(&self, program: &str) -> Vec<String> {
        self.calls.lock().unwrap().iter().filter(|call| call.starts_with(program)).cloned().collect()
    }

    /// Writes what `pvesh create` would into the firewall's configuration.
    fn pvesh(&self, args: &[&str]) -> Result<String, String> {
        let option = |name: &str| args.iter().position(|arg| *arg == name).map(|at| args[at + 1]);
        let get = |name: &str| option(name).unwrap();
        let rule = || {
            let options = ["--source", "--dest", "--proto", "--dport"].into_iter();
            let options = options
                .filter_map(|name| Some(format!(" {} {}", name[1..].replace("proto", "p"), option(name)?)));
            let disabled = if option("--enable") == Some("1") { "" } else { "|" };
            format!(
                "{disabled}{} {}{}",
                get("--type").to_uppercase(),
                get("--action"),
                options.collect::<String>()
            )
        };
        let (header, line) = match args[1].strip_prefix("/cluster/firewall/").unwrap() {
            "ipset" => (format!("[IPSET {}] # {}", get("--name"), get("--comment")), None),
            "groups" => (format!("[group {}] # {}", get("--group"), get("--comment")), None),
            "ipset/csvfs" => ("[IPSET csvfs]".to_owned(), Some(get("--cidr").to_owned())),
            "groups/csvfs" => ("[group csvfs]".to_owned(), Some(rule())),
            "rules" => ("[RULES]".to_owned(), Some(rule())),
            other => panic!("no such path: {other}"),
        };
        let mut lines: Vec<String> = self.read(firewall::CONFIG).lines().map(str::to_owned).collect();
        match (lines.iter().position(|known| known.starts_with(&header)), line) {
            (Some(at), Some(line)) => lines.insert(at + 1, line),
            (None, Some(line)) if header == "[RULES]" => lines.extend([header, line]),
            (None, None) => lines.push(header),
            (Some(_), None) => return Err("already exists".into()),
            (None, Some(_)) => return Err("no such section".into()),
        }
        self.write(firewall::CONFIG, &(lines.join("\n") + "\n"));
        Ok(String::new())
    }

    fn lvmconfig(&self) -> String {
        let text = lvm::defining_file(self).map(|file| self.read(file)).unwrap_or_default();
        format!("global_filter={}\n", lvm::value_range(&text).map_or("[\"a|.*|\"]", |value| &text[value]))
    }
}

impl System for FakeHost {
    fn path(&self, path: &str) -> PathBuf {
        self.root.path().join(path.trim_start_matches('/'))
    }

    /// `/output/PROGRAM` replaces a program's output, and `/error/PROGRAM` makes it fail. `/ssh/LOGIN` is the output of ssh.
    fn run(&self, program: &str, args: &[&str], _limit: Duration) -> Result<Output, String> {
        self.calls.lock().unwrap().push(format!("{program} {}", args.join(" ")));
        let file = |path: String| fs::read_to_string(self.path(&path)).ok();
        let forced =
            file(format!("/error/{program}")).map(Err).or_else(|| file(format!("/output/{program}")).map(Ok));
        let result = forced.unwrap_or_else(|| match program {
            "cat" | "ls" => try_run(program, args, Duration::from_secs(60)).unwrap().ok(),
            "lvmconfig" => Ok(self.lvmconfig()),
            "pvesh" => self.pvesh(args),
            "ssh" => file(format!("/ssh/{}", args[args.len() - 2])).ok_or_else(|| "refused".to_owned()),
            _ => panic!("{program} is not imitated"),
        });
        Ok(Output {
            status: std::os::unix::process::ExitStatusExt::from_raw(if result.is_ok() { 0 } else { 1 << 8 }),
            stdout: result.clone().unwrap_or_default(),
            stderr: result.err().unwrap_or_default(),
        })
    }
}
