//! A second administrator, who works on another node during each operation on a VM. It edits the same VMs, in a property that the
//! model does not predict, and takes a VM of its own through its life, under names that it reuses.

use crate::lab::{Lab, MOUNT};
use anyhow::{Result, ensure};

const DISK: &str = "spare.img";
/// Those of its VM, which it checks itself.
pub(super) const NAMES: [&str; 2] = ["spare", "renamed"];

#[derive(Debug, Clone, Default)]
pub(super) struct Rival {
    turns: usize,
}

impl Rival {
    pub(super) fn next_turn(&mut self) -> Rival {
        self.turns += 1;
        self.clone()
    }

    /// An edit may be refused only for a task of the first administrator, or because that has removed the VM.
    pub(super) fn act(&self, lab: &Lab, node: &str, vms: &[String], can_share: bool) -> Result<()> {
        let setting = format!("migration_downtime_ms={}", 300 + self.turns % 1000);
        for vm in vms {
            let Err(error) = lab.ctl(node, &["vm", "set", vm, "--set", &setting]) else { continue };
            let text = format!("{error:#}");
            ensure!(
                ["is reserved by the task", "there is no "].iter().any(|reason| text.contains(reason)),
                text
            );
        }
        lab.sh(node, &self.own_step(can_share)).map(drop)
    }

    fn own_step(&self, can_share: bool) -> String {
        let (life, disk) = (self.turns.div_ceil(6), format!("{MOUNT}/{DISK}"));
        match self.turns % 6 {
            1 => format!(
                "echo {life} >{disk}; truncate -s 1M {disk}; sync {disk} {MOUNT}; csvctl vm add spare --disk {disk}"
            ),
            2 if can_share => format!(
                r#"test "$(csvctl api GET '/v1/snapshots?vm=spare' | jq '.snapshots | length')" = 0
                csvctl vm snapshot spare s{life}; echo changed | dd of={disk} conv=notrunc,fsync status=none"#
            ),
            3 => "csvctl vm rename spare renamed".to_owned(),
            4 if can_share => format!("csvctl vm restore renamed s{life}; test $(head -n 1 {disk}) = {life}"),
            5 if can_share && life > 1 => format!("csvctl snapshot delete spare@s{}", life - 1),
            0 => format!("csvctl vm remove renamed --disks; test ! -e {disk}"),
            _ => "true".to_owned(),
        }
    }
}
