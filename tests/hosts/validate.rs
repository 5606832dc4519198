//! Hosts that are set up wrongly, and what `csvctl cluster validate` says of them.

use super::manual::COMMAND_LIMIT;
use anyhow::ensure;
use csv_tests::guest::{Rig, Vm};

/// Something that is wrong on one host.
struct Fault {
    /// Its place among the hosts.
    host: usize,
    make: &'static str,
    mend: &'static str,
    /// The report says so then, and not before.
    named: &'static str,
}

const FAULTS: [Fault; 5] = [
    Fault {
        host: 2,
        make: "sed -i.old s/:h3/:h1/ /etc/iscsi/initiatorname.iscsi",
        mend: "mv /etc/iscsi/initiatorname.iscsi.old /etc/iscsi/initiatorname.iscsi",
        named: "h1 and h3 have the same iSCSI initiator name",
    },
    Fault { host: 1, make: "date -s '+1 hour'", mend: "date -s '-1 hour'", named: "clock of h2" },
    Fault {
        host: 2,
        make: "systemctl stop multipathd.socket multipathd.service",
        mend: "systemctl start multipathd.service",
        named: "a single path failure makes a LUN unavailable",
    },
    // A firewall that lets no answer of the cluster's port out.
    Fault {
        host: 1,
        make: "ip rule add ipproto tcp sport 7445 blackhole",
        mend: "ip rule del ipproto tcp sport 7445 blackhole",
        named: "port 7445",
    },
    Fault {
        host: 2,
        make: "ip rule add ipproto tcp sport 49152-49215 blackhole",
        mend: "ip rule del ipproto tcp sport 49152-49215 blackhole",
        named: "for live migration of virtual machines is closed",
    },
];

/// One look finds all of them.
pub(crate) fn name_faults(rig: &Rig) -> anyhow::Result<()> {
    let before = report(&rig.nodes[0])?;
    for fault in &FAULTS {
        rig.nodes[fault.host].sh(fault.make)?;
    }
    let after = report(&rig.nodes[0]);
    for fault in &FAULTS {
        rig.nodes[fault.host].sh(fault.mend)?;
    }
    let after = after?;
    let missing: Vec<&str> =
        FAULTS.iter().map(|fault| fault.named).filter(|named| !after.contains(named)).collect();
    let early: Vec<&str> =
        FAULTS.iter().map(|fault| fault.named).filter(|named| before.contains(named)).collect();
    ensure!(
        missing.is_empty() && early.is_empty(),
        "not named: {missing:?}, too early: {early:?}\n{before}\n{after}"
    );
    Ok(())
}

/// What is wrong, as the command says it.
fn report(host: &Vm) -> anyhow::Result<String> {
    host.start("csvctl cluster validate 2>&1 | grep -v Passed || true", COMMAND_LIMIT)?.ok()
}
