//! Which CPU models a node can run, and the best one that all nodes have.

use csv_sys::child::Running;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::io::Write;
use std::process::{Command, Stdio};

/// Families of QEMU's server models, best first. AMD's precede Intel's: a recent EPYC also has all features of some Intel
/// models, whereas no Intel CPU has AMD's SSE4a.
const FAMILIES: [&str; 13] = [
    "EPYC-Turin",
    "EPYC-Genoa",
    "EPYC-Milan",
    "EPYC-Rome",
    "EPYC",
    "GraniteRapids",
    "SapphireRapids",
    "Icelake-Server",
    "Cascadelake-Server",
    "Skylake-Server",
    "Broadwell",
    "Haswell",
    "Westmere",
];
/// What x86-64-v3 adds to Westmere, in QEMU's names. `xsaveopt` makes QEMU raise the CPUID level to 13, below which Linux
/// turns XSAVE and AVX off.
const LEVEL_3: [&str; 10] =
    ["abm", "avx", "avx2", "bmi1", "bmi2", "f16c", "fma", "movbe", "xsave", "xsaveopt"];
/// Stands in a node's list for the ability to run x86-64-v3, which nodes of different vendors can have in common.
const ANY_LEVEL_3: &str = "x86-64-v3";
/// Mitigations that the named models lack. A node's list has `+NAME` for each that it can give a guest.
const MITIGATIONS: [&str; 4] = ["amd-ssbd", "md-clear", "ssbd", "stibp"];
const PROBE_LIMIT: std::time::Duration = std::time::Duration::from_secs(30);

/// The models that this node's QEMU can run with KVM. Empty without either.
#[must_use]
pub fn usable_models() -> BTreeSet<String> {
    if super::command::may_use("/dev/kvm".as_ref(), false) {
        probe("kvm").unwrap_or_default()
    } else {
        BTreeSet::new()
    }
}

fn probe(accelerator: &str) -> Option<BTreeSet<String>> {
    let mut qemu = Command::new(super::process::installed_name(super::config::QEMU));
    qemu.args(["-no-user-config", "-nodefaults", "-display", "none", "-S", "-machine", "none"]);
    qemu.args(["-accel", accelerator, "-qmp", "stdio"]);

    // QEMU drops the commands that it has queued when its input is closed.
    let (reader, mut input) = std::io::pipe().ok()?;
    let best = json!({ "type": "full", "model": { "name": "max" } });
    let commands = ["qmp_capabilities", "query-cpu-definitions", "query-cpu-model-expansion", "quit"];
    for (command, arguments) in commands.into_iter().zip([json!({}), json!({}), best, json!({})]) {
        let _exited = writeln!(input, "{}", json!({ "execute": command, "arguments": arguments }));
    }
    let qemu = Running::with_stdio(qemu.stdin(reader).stdout(Stdio::piped()).stderr(Stdio::null())).ok()?;
    let output = qemu.finish(Some(PROBE_LIMIT), || false).ok()?.stdout;
    let mut replies = serde_json::Deserializer::from_str(&output).into_iter::<Value>().map_while(Result::ok);
    let mut found = replies.find_map(|reply| reply["return"].as_array().map(|models| usable(models)))?;
    let features = replies
        .find_map(|mut reply| reply.pointer_mut("/return/model/props").map(Value::take))
        .unwrap_or_default();
    found.extend(MITIGATIONS.iter().filter(|name| features[**name] == true).map(|name| format!("+{name}")));
    Some(found)
}

fn usable(models: &[Value]) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for model in models {
        let (Some(name), Some(missing)) = (model["name"].as_str(), model["unavailable-features"].as_array())
        else {
            continue;
        };
        if missing.is_empty() && rank(name).is_some() {
            found.insert(name.to_owned());
        }
        if name == "Haswell-v1"
            && !missing.iter().any(|feature| LEVEL_3.iter().any(|needed| feature == needed))
        {
            found.insert(ANY_LEVEL_3.to_owned());
        }
    }
    found
}

/// The position of a versioned model's family, and its version. A name without a version changes its meaning with QEMU.
fn rank(model: &str) -> Option<(usize, std::cmp::Reverse<u32>)> {
    let (family, version) = model.rsplit_once("-v")?;
    Some((FAMILIES.iter().position(|known| *known == family)?, std::cmp::Reverse(version.parse().ok()?)))
}

/// What a node with these `usable` models lacks for the property `cpu`. Only what such a list can show is checked.
pub(crate) fn missing<'a>(cpu: &'a str, usable: &BTreeSet<String>) -> Option<&'a str> {
    let mut parts = cpu.split(',');
    let is_listed = |part: &&str| {
        rank(part).is_some() || part.strip_prefix('+').is_some_and(|name| MITIGATIONS.contains(&name))
    };
    // Without `enforce`, QEMU leaves out what the node lacks; `-feature` may remove just that.
    let is_exact = parts.clone().any(|part| part == "enforce")
        && !parts.clone().any(|part| part.starts_with('-') || part.ends_with("=off"));
    parts.find(|part| is_exact && is_listed(part) && !usable.contains(*part))
}

/// The value of the property `cpu` for a new VM, from the usable models of each node. `enforce` makes QEMU refuse a node that joins
/// later with an older CPU, instead of removing features from a running guest.
#[must_use]
pub fn best_common(nodes: &[BTreeSet<String>]) -> Option<String> {
    let is_common = |model: &str| nodes.iter().all(|node| node.contains(model));
    let models = nodes.first()?.iter().filter(|model| is_common(model));
    let (_, best) = models.filter_map(|model| Some((rank(model)?, model))).min()?;
    let added = LEVEL_3.iter().filter(|_| best.starts_with("Westmere") && is_common(ANY_LEVEL_3));
    let added = added.chain(MITIGATIONS.iter().filter(|name| is_common(&format!("+{name}"))));
    Some(format!("{best},{}enforce", added.map(|feature| format!("+{feature},")).collect::<String>()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_best_model_is_one_that_every_node_runs() {
        let best = |nodes: &[&str]| {
            best_common(&Vec::from_iter(
                nodes.iter().map(|node| node.split(' ').map(str::to_owned).collect()),
            ))
        };
        let new = "Icelake-Server-v6 Haswell-v2 Haswell-v4 Westmere-v1 Westmere-v2 x86-64-v3";
        let (old, amd) =
            ("Haswell-v2 Haswell-v4 Westmere-v1 x86-64-v3", "EPYC-Rome-v4 Westmere-v1 x86-64-v3");
        assert_eq!(best(&[new]).unwrap(), "Icelake-Server-v6,enforce");
        assert_eq!(best(&["Broadwell-v2 EPYC-Milan-v2"]).unwrap(), "EPYC-Milan-v2,enforce");
        assert_eq!(best(&[new, old]).unwrap(), "Haswell-v4,enforce");
        assert_eq!(
            best(&["Haswell-v4 +ssbd +stibp", "Haswell-v4 +ssbd"]).unwrap(),
            "Haswell-v4,+ssbd,enforce"
        );
        assert!(best(&[new, amd]).unwrap().starts_with("Westmere-v1,+abm,+avx,+avx2,"));
        assert_eq!(best(&[new, "Westmere-v2"]).unwrap(), "Westmere-v2,enforce");
        assert_eq!((best(&[new, ""]), best(&[])), (None, None));
    }

    #[test]
    fn qemu_starts_with_the_model_that_was_chosen_from_its_list() {
        csv_test_support::unless_installed("qemu-system-x86_64");
        let models = probe("tcg").unwrap();
        assert!(models.contains(ANY_LEVEL_3), "QEMU emulates AVX2 since 7.2: {models:?}");
        let script = "printf 'qom-get /machine/unattached/device[0] level\\nquit\\n' |
            qemu-system-x86_64 -nodefaults -display none -S -accel tcg -monitor stdio -cpu \"$0\"";
        let output = csv_resource_api::testbed::sh("sh", &["-c", script, &best_common(&[models]).unwrap()]);
        let level = output.lines().find_map(|line| line.trim().parse::<u32>().ok());
        assert!(level >= Some(13), "a guest cannot use AVX at the CPUID level {level:?}");
    }
}
