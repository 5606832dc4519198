//! Runs the [deferred fence test](csv_node_tools::fence_test::deferred) of a volume, and keeps a node that fails it off the LUN.

use crate::node::{LocalNode, Proposer};
use anyhow::{Result, bail};
use csv_cluster::db::{Command, parse_own_key, reservation_key};
use csv_lun::array::Array;
use csv_node_tools::fence_test::deferred::{self, Verdict};
use std::path::Path;
use std::time::Duration;

/// For the writes, and again for recording the result. A path that hangs must not keep the node from its others.
const LIMIT: Duration = Duration::from_secs(5);

/// Fails if the array lets this node write without a key. A test that shows nothing is repeated at the next registration of any node.
pub(super) fn before_registration(
    local: &LocalNode,
    proposer: &Proposer,
    name: &str,
    device: &Path,
    generation: u32,
) -> Result<()> {
    let (cluster, me, pending) = {
        let db = local.db.read();
        let volume = db.volumes.get(name).map(|volume| volume.id);
        (
            db.id,
            local.me(),
            volume.filter(|id| {
                db.properties.contains_key(&csv_cluster::db::volume::health::fence_test_key(id))
            }),
        )
    };
    let Some(volume) = pending else { return Ok(()) };
    let key = reservation_key(cluster, me, generation);
    let is_peer = move |key| parse_own_key(cluster, key).is_some_and(|(node, _)| node != me);
    let ((report, result), lun) = (std::sync::mpsc::sync_channel(1), device.to_owned());
    let test = move || report.send(deferred::run(&lun, volume, key, is_peer)).is_ok();
    std::thread::Builder::new().name("fence-test".into()).spawn(test)?;
    match result.recv_timeout(LIMIT).unwrap_or_else(|error| Err(error.into())) {
        Ok(Verdict::Failed(path)) => bail!(
            "fencing does not work on {}: it accepted a write through {} before this node had registered. Correct the array's \
             support for persistent reservations, and check that each node has its own initiator name",
            Array::of(device),
            path.display()
        ),
        Ok(Verdict::Passed(paths)) => {
            let text = format!(
                "fence test passed: the array rejected this node's unregistered writes on {paths} path(s)"
            );
            local.event(name, "reservation", text);
            let passed = Command::Property {
                key: csv_cluster::db::volume::health::fence_test_key(volume),
                value: None,
            };
            let _repeated_later = proposer.propose_blocking(passed, LIMIT);
        }
        Ok(Verdict::Open) => {}
        Err(error) => tracing::warn!(volume = name, "the fence test stays pending: {error:#}"),
    }
    Ok(())
}
