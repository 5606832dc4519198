//! Starts a QEMU in a systemd scope of its own, so that its memory and CPU time are accounted to it, and its death is its own.

use super::process::User;
use std::process::Command;
use std::sync::LazyLock;

/// Without this option, later versions of systemd-run expand `$NAME` in QEMU's arguments. Earlier ones refuse it.
const VERBATIM: &str = "--expand-environment";

/// `None` where no scope can be made: without root, or where systemd is not the init process, as in a lab.
static TAKES_VERBATIM: LazyLock<Option<bool>> = LazyLock::new(|| {
    let has_systemd = std::fs::read_to_string("/proc/1/comm").is_ok_and(|name| name.trim() == "systemd");
    let help = (has_systemd && rustix::process::geteuid().is_root())
        .then(|| Command::new("systemd-run").arg("--help").output().ok())??;
    Some(String::from_utf8_lossy(&help.stdout).contains(VERBATIM))
});

/// The words to put before a command. Each program in them replaces itself with the next, so the process ID stays.
pub(super) fn prefix(name: &str, user: Option<User>) -> Option<Vec<String>> {
    TAKES_VERBATIM.map(|takes_verbatim| words(name, user, takes_verbatim))
}

fn words(name: &str, user: Option<User>, takes_verbatim: bool) -> Vec<String> {
    let plain: String =
        name.chars().filter(|c| c.is_ascii_alphanumeric() || "-_.".contains(*c)).take(64).collect();
    // The scope of the VM's previous QEMU may not have been collected yet.
    let unit = format!("--unit=csv-vm-{plain}-{:08x}.scope", rand::random::<u32>());
    // By default, and in machine.slice, a host's shutdown would end the guest while the cluster is still shutting it down.
    let fixed =
        "systemd-run --scope --quiet --collect --slice=system.slice --property=DefaultDependencies=no";
    let mut words = Vec::from_iter(fixed.split(' ').map(str::to_owned));
    words.extend([unit, format!("--description=Virtual machine {plain}")]);
    words.extend(takes_verbatim.then(|| format!("{VERBATIM}=no")));
    words.push("--".to_owned());
    if let Some(User { uid, gid }) = user {
        words.extend([
            "setpriv".to_owned(),
            format!("--reuid={uid}"),
            format!("--regid={gid}"),
            "--clear-groups".to_owned(),
        ]);
    }
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_name_gives_a_valid_unit_and_the_user_changes_inside_the_scope() {
        let words = words("a b/$c%ä-1", Some(User { uid: 7, gid: 8 }), false);
        assert!(words.iter().any(|word| word.starts_with("--unit=csv-vm-abc-1-")), "{words:?}");
        assert!(words.join(" ").ends_with("-- setpriv --reuid=7 --regid=8 --clear-groups"), "{words:?}");
    }
}
