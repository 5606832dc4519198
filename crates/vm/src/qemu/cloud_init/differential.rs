//! Compares the checks with the real cloud-init, on the samples and on copies with a typing mistake. `make test-templates` runs it.

use super::samples::{self, refusal};
use super::{CloudInit, ENABLED, NETWORK_CONFIG, SSH_KEYS, USER, USER_DATA};
use csv_resource_api::testbed::properties;
use rand::prelude::{IndexedRandom, Rng, SeedableRng, StdRng};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io::Seek;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

const MISTAKES_PER_SAMPLE: usize = 150;
const TYPED: [&str; 28] = [
    "", "", "\t", " ", "  ", "\n", "\r", ":", ": ", "- ", "#", " #", "?", "!", "&", "*", "'", "\"", "[", "]",
    "{", "}", ",", "|", "%", "\\", "0", "é",
];

/// What cloud-init made of a seed.
#[derive(Debug, Deserialize)]
struct Verdict {
    dropped: Option<String>,
    addresses: Vec<IpAddr>,
    useradd: Vec<String>,
}

fn seed(name: &str, value: &str) -> Value {
    let settings = CloudInit::read(&properties(&[(ENABLED, "true"), (name, value)]), true).unwrap().unwrap();
    // Without a seed, the guest does not start.
    settings.files("vm", "uuid", None).map_or(Value::Null, |files| json!(BTreeMap::from_iter(files)))
}

fn ask(seeds: impl Iterator<Item = Value>) -> Vec<Verdict> {
    let top = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let unpacked = top.join("target/tools/cloud-init/usr/lib/python3/dist-packages");
    let library = std::env::var_os("CSV_TEST_CLOUD_INIT").map_or(unpacked, PathBuf::from);
    if !library.join("cloudinit").is_dir() {
        csv_test_support::because("cloud-init is not unpacked; run scripts/deps.sh templates");
    }
    let mut input = tempfile::tempfile().unwrap();
    serde_json::to_writer(&input, &Vec::from_iter(seeds)).unwrap();
    input.rewind().unwrap();
    let mut python = Command::new("/usr/bin/python3");
    let ran = python
        .arg(top.join("tests/cloud_init_verdicts.py"))
        .env("PYTHONPATH", library)
        .stdin(input)
        .output()
        .unwrap();
    assert!(ran.status.success(), "{}", String::from_utf8_lossy(&ran.stderr));
    serde_json::from_slice(&ran.stdout).unwrap()
}

/// Inserts or replaces one character.
fn mistyped(text: &str, random: &mut StdRng) -> String {
    let mut chars = Vec::from_iter(text.chars());
    let at = random.random_range(0..chars.len());
    let end = at + random.random_range(0..=1);
    chars.splice(at..end, TYPED.choose(random).unwrap().chars());
    String::from_iter(chars)
}

fn disagreements(cases: &[(&str, String)], is_excused: impl Fn(&str, &str, Option<&str>) -> bool) -> String {
    let verdicts = ask(cases.iter().map(|(name, value)| seed(name, value)));
    assert_eq!(verdicts.len(), cases.len());
    let compare = |((name, value), verdict): (&(&str, String), Verdict)| {
        let refused = refusal(name, value);
        let addresses =
            crate::qemu::guest_addresses::static_addresses(&properties(&[(ENABLED, "true"), (name, value)]));
        let agrees = match (&refused, &verdict.dropped) {
            (None, None) => addresses == verdict.addresses,
            (Some(_), Some(_)) => true,
            _ => is_excused(name, value, refused.as_deref()),
        };
        (!agrees)
            .then(|| format!("{value:?}\n    here: {refused:?} {addresses:?}\n    cloud-init: {verdict:?}\n"))
    };
    cases.iter().zip(verdicts).filter_map(compare).collect()
}

#[test]
#[ignore = "needs cloud-init's parsers; see make test-templates"]
fn cloud_init_drops_the_samples_that_are_refused() {
    let cases = Vec::from_iter(samples::all().into_iter().map(|(name, value, _)| (name, value)));
    // cloud-init installs these lines, which sshd then ignores.
    let is_for_sshd = |name: &str, _: &str, refused: Option<&str>| name == SSH_KEYS && refused.is_some();
    let found = disagreements(&cases, is_for_sshd);
    assert!(found.is_empty(), "{found}");
}

#[test]
#[ignore = "needs cloud-init's parsers; see make test-templates"]
fn cloud_init_agrees_on_typing_mistakes() {
    let mut random = StdRng::seed_from_u64(1);
    let mut cases = Vec::new();
    for (name, value, _) in samples::all().into_iter().filter(|(_, _, fault)| fault.is_none()) {
        cases.extend((0..MISTAKES_PER_SAMPLE).map(|_| (name, mistyped(&value, &mut random))));
    }
    let is_excused = |name: &str, value: &str, refused: Option<&str>| match (name, refused) {
        // Only the guest can evaluate a template, or apply a patch.
        (USER_DATA, None) => {
            value.starts_with("## template: jinja") || value.starts_with("#cloud-config-jsonp")
        }
        // cloud-init passes these on unchecked, to the network tools and to sshd.
        (NETWORK_CONFIG | SSH_KEYS, Some(_)) => true,
        // cloud-init skips what is damaged or absent without a warning, and passes any bytes to a part handler.
        (USER_DATA, Some(refusal)) => {
            ["base64 is damaged", "needs the key content"].iter().any(|part| refusal.contains(part))
                || refusal.contains("accented") && value.contains("part-handler")
        }
        _ => false,
    };
    let found = disagreements(&cases, is_excused);
    assert!(found.is_empty(), "{found}");
}

#[test]
#[ignore = "needs cloud-init's parsers; see make test-templates"]
fn cloud_init_adds_a_user_to_the_existing_group_of_its_name() {
    let command = ask([seed(USER, "admin")].into_iter()).remove(0).useradd.join(" ");
    assert!(command.starts_with("useradd admin") && command.contains("--gid admin"), "{command}");
}
