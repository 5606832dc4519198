//! Which requests the admin socket accepts, and their entries in the audit trail. The entries never hold a token.

use csv_host::request::ClusterRequest;
use csv_types::admin::Request;

/// The order that a request about a volume gives. Questions have none, nor has what csvfs and labs ask for.
#[must_use]
pub(super) fn of_volume(request: &Request) -> Option<String> {
    Some(match request {
        Request::Redirect { volume, on, node } => {
            let only = node.as_ref().map(|node| format!(" --node {node}")).unwrap_or_default();
            format!("volume redirect {} --volume {volume}{only}", on_off(*on))
        }
        Request::Maintenance { volume, on } => {
            format!("volume maintenance {} --volume {volume}", on_off(*on))
        }
        Request::Renew { volume } => format!("volume renew {volume}"),
        Request::Trim { volume, from: 0 } => format!("volume trim {volume}"),
        Request::Stop => "node stop".to_owned(),
        Request::Trim { .. }
        | Request::State { .. }
        | Request::Map { .. }
        | Request::Locks { .. }
        | Request::Events { .. }
        | Request::Fault { .. }
        | Request::Crash { .. }
        | Request::Role { .. }
        | Request::RoleStatus { .. }
        | Request::Fence { .. }
        | Request::News { .. } => return None,
    })
}

fn on_off(on: bool) -> &'static str {
    if on { "on" } else { "off" }
}

/// The entry for a request about the cluster; queries have none. Fails for the operations of the API.
pub(super) fn admit(request: &ClusterRequest) -> anyhow::Result<Option<String>> {
    use ClusterRequest as Is;
    Ok(Some(match request {
        Is::Create(ask) => format!("cluster create {}", ask.name),
        Is::Join(_) => "cluster join".to_owned(),
        Is::Leave(_) => "cluster leave".to_owned(),
        Is::Destroy(_) => "cluster destroy".to_owned(),
        Is::Rejoin(_) => "cluster rejoin".to_owned(),
        Is::ForceStart(_) => "cluster start --force".to_owned(),
        Is::Restore(ask) => format!("cluster restore {}", ask.path.display()),
        Is::StopGroups(_) => "node stop --groups-only".to_owned(),
        Is::RecordRepair(ask) => {
            format!("volume check or repair: {} is {}", ask.key, ask.value.as_deref().unwrap_or("cleared"))
        }
        Is::Status(_)
        | Is::CatchUp(_)
        | Is::Networks(_)
        | Is::Db(_)
        | Is::Check(_)
        | Is::OpenFiles(_)
        | Is::ResourceTypes(_)
        | Is::BalanceDryRun(_)
        | Is::MoveProgress(_) => return Ok(None),
        Is::Command(_)
        | Is::Token(_)
        | Is::Backup(_)
        | Is::AddVolume(_)
        | Is::RemoveVolume(_)
        | Is::MakeDiskWitness(_)
        | Is::SetWitnessNode(_)
        | Is::Control(_)
        | Is::GiveUpMove(_)
        | Is::Line(_) => {
            anyhow::bail!(
                "only the API accepts this request; use the csvctl that was installed with this csvd"
            )
        }
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_host::request;

    #[test]
    fn raw_commands_are_refused_and_tokens_are_not_recorded() {
        let command = Box::new(csv_cluster::db::Command::GroupRemove { name: "g".into() });
        assert!(admit(&request::Command { command }.into()).is_err());
        assert_eq!(admit(&request::Db {}.into()).unwrap(), None);
        assert_eq!(admit(&request::Join { token: "XX".into() }.into()).unwrap().unwrap(), "cluster join");
    }
}
