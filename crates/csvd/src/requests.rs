//! Dispatches the requests of csvctl and the API about the cluster to the parts.

use crate::admin::canonical;
use crate::daemon::Daemon;
use crate::membership::backup;
use anyhow::Result;
use csv_requests::request::{Ask, ClusterReply, ClusterRequest};
use std::time::Duration;

pub(crate) fn answer(daemon: &Daemon, request: ClusterRequest) -> Result<ClusterReply> {
    use ClusterRequest as Is;
    let (parts, runtime) = (|| daemon.role.node(), &daemon.runtime);
    let groups = || parts().map(|parts| parts.group_service.clone());
    match request {
        Is::Create(ask) => reply(ask, |ask| {
            let port = daemon.role.config.cluster_port;
            let settings = ask.settings.iter().map(|(key, value)| canonical::setting(key, value, port));
            daemon.create(&ask.name, ask.id, settings.collect::<Result<_>>()?)
        }),
        Is::Join(ask) => reply(ask, |ask| daemon.join(&ask.token)),
        Is::Leave(ask) => reply(ask, |_| daemon.leave()),
        Is::StopGroups(ask) => {
            reply(ask, |_| parts().map(|parts| runtime.block_on(parts.departure.end_groups())))
        }
        Is::Destroy(ask) => reply(ask, |_| daemon.destroy()),
        Is::Rejoin(ask) => reply(ask, |ask| daemon.rejoin(&ask.token, ask.discard)),
        Is::Token(ask) => reply(ask, |ask| {
            runtime.block_on(parts()?.admission.make_token(Duration::from_secs(ask.valid_s), ask.uses))
        }),
        Is::Status(ask) => reply(ask, |_| parts().map(|parts| parts.view.status(parts.view.witness_at()))),
        Is::Db(ask) => reply(ask, |_| Ok(parts()?.node.db.read().without_secrets())),
        Is::Command(ask) => reply(ask, |ask| parts()?.commands.order(*ask.command)),
        Is::Rehearse(ask) => reply(ask, |ask| parts()?.commands.rehearse(*ask.command)),
        Is::ResourceTypes(ask) => reply(ask, |ask| parts()?.commands.resource_types(ask.kind.as_deref())),
        Is::CatchUp(ask) => reply(ask, |_| parts()?.commands.catch_up()),
        Is::CatchUpBriefly(ask) => {
            reply(ask, |_| runtime.block_on(parts()?.view.see_all_briefly()).map_err(anyhow::Error::msg))
        }
        Is::TaskProgress(ask) => reply(ask, |ask| {
            runtime.block_on(parts()?.view.task_progress(ask.node)).map_err(anyhow::Error::msg)
        }),
        Is::History(ask) => reply(ask, |ask| runtime.block_on(parts()?.view.history(ask))),
        Is::Networks(ask) => reply(ask, |_| Ok(parts()?.routes.status())),
        Is::BalanceDryRun(ask) => reply(ask, |_| Ok(parts()?.view.balance_dry_run())),
        Is::Control(ask) => reply(ask, |ask| {
            runtime.block_on(groups()?.control_resource(&ask.resource, ask.verb, ask.arguments))
        }),
        Is::MoveProgress(ask) => reply(ask, |ask| runtime.block_on(groups()?.move_progress(&ask.group))),
        Is::GiveUpMove(ask) => reply(ask, |ask| runtime.block_on(groups()?.cancel_move(ask.group))),
        Is::Line(ask) => reply(ask, |ask| runtime.block_on(groups()?.use_line(ask.node, ask.step))),
        Is::MakeDiskWitness(ask) => reply(ask, |ask| {
            runtime.block_on(parts()?.witness_setup.make_disk_witness(ask.device, ask.name, ask.force))
        }),
        Is::SetWitnessNode(ask) => reply(ask, |ask| {
            let (parts, valid) = (parts()?, Duration::from_secs(ask.valid_s));
            let (admission, setup) = (&parts.admission, &parts.witness_setup);
            runtime.block_on(admission.name_witness_node(setup, ask.name, ask.addr, valid))
        }),
        Is::ForceStart(ask) => reply(ask, |ask| daemon.force_start(&ask.name)),
        Is::AddVolume(ask) => {
            reply(ask, |ask| parts()?.commands.add_volume(&ask.name, &ask.preferred, ask.lun))
        }
        Is::RemoveVolume(ask) => {
            reply(ask, |ask| runtime.block_on(parts()?.removal.remove_volume(&ask.name)))
        }
        Is::Backup(ask) => reply(ask, |_| backup::text(&parts()?.node.db.read())),
        Is::RecordRepair(ask) => reply(ask, |ask| parts()?.commands.record_repair(ask.key, ask.value)),
        Is::Restore(ask) => reply(ask, |ask| daemon.restore(&ask.path, ask.others_are_down)),
        Is::OpenFiles(ask) => {
            reply(ask, |ask| Ok(runtime.block_on(parts()?.volume_requests.open_files(ask.volume, ask.limit))))
        }
        Is::Check(ask) => reply(ask, |_| Ok(runtime.block_on(parts()?.validator.check_cluster()))),
        Is::FenceTest(ask) => {
            reply(ask, |ask| runtime.block_on(parts()?.validator.fence_test_on(ask.node, ask.step)))
        }
        Is::Reconnect(ask) => reply(ask, |ask| Ok(runtime.block_on(parts()?.book.reconnect(ask.addrs)))),
    }
}

/// Makes the compiler check that a reply has the type that the caller expects.
fn reply<R: Ask>(request: R, work: impl FnOnce(R) -> Result<R::Answer>) -> Result<ClusterReply> {
    work(request).map(R::reply)
}
