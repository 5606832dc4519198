//! Which requests the admin socket accepts, and their entries in the audit trail. The entries never hold a token.

use csv_requests::request::ClusterRequest;
use csv_types::admin::Request;

const API_ONLY: &str = "only the API accepts this request; use the csvctl that was installed with this csvd";

/// The entry for a request about a volume; queries and requests of csvfs and labs have none. Fails for the operations of the API.
pub(super) fn admit_volume(request: &Request) -> anyhow::Result<Option<String>> {
    match request {
        Request::Renew { volume } => Ok(Some(format!("volume renew {volume}"))),
        Request::Stop => Ok(Some("node stop".to_owned())),
        Request::State { .. }
        | Request::Events { .. }
        | Request::Fault { .. }
        | Request::Crash { .. }
        | Request::Role { .. }
        | Request::RoleStatus { .. }
        | Request::Fence { .. }
        | Request::Task { .. }
        | Request::News { .. } => Ok(None),
        Request::Redirect { .. }
        | Request::Maintenance { .. }
        | Request::Trim { .. }
        | Request::Snapshot { .. }
        | Request::Map { .. }
        | Request::Locks { .. } => anyhow::bail!(API_ONLY),
    }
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
        Is::Reconnect(_) => "cluster reconnect".to_owned(),
        Is::ForceStart(_) => "cluster start --force".to_owned(),
        Is::Restore(ask) => format!("cluster restore {}", ask.path.display()),
        Is::StopGroups(_) => "node stop --groups-only".to_owned(),
        Is::RecordRepair(ask) => {
            format!("volume check or repair: {} is {}", ask.key, ask.value.as_deref().unwrap_or("cleared"))
        }
        Is::Status(_)
        | Is::CatchUp(_)
        | Is::Db(_)
        | Is::Check(_)
        | Is::FenceTest(_)
        | Is::OpenFiles(_)
        | Is::History(_) => {
            return Ok(None);
        }
        Is::Command(_)
        | Is::Rehearse(_)
        | Is::Networks(_)
        | Is::CatchUpBriefly(_)
        | Is::TaskProgress(_)
        | Is::ResourceTypes(_)
        | Is::BalanceDryRun(_)
        | Is::MoveProgress(_)
        | Is::Token(_)
        | Is::Backup(_)
        | Is::AddVolume(_)
        | Is::RemoveVolume(_)
        | Is::MakeDiskWitness(_)
        | Is::SetWitnessNode(_)
        | Is::Control(_)
        | Is::GiveUpMove(_)
        | Is::Line(_) => anyhow::bail!(API_ONLY),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_requests::request;

    #[test]
    fn raw_commands_are_refused_and_tokens_are_not_recorded() {
        let command = Box::new(csv_cluster::db::Command::GroupRemove { name: "g".into() });
        assert!(admit(&request::Command { command }.into()).is_err());
        assert_eq!(admit(&request::Db {}.into()).unwrap(), None);
        assert_eq!(admit(&request::Join { token: "XX".into() }.into()).unwrap().unwrap(), "cluster join");
    }

    #[test]
    fn only_the_api_takes_its_operations() {
        let volume = || "V".to_owned();
        assert!(admit(&request::Networks {}.into()).is_err());
        assert!(admit(&request::ResourceTypes { kind: None }.into()).is_err());
        assert!(admit_volume(&Request::Redirect { volume: volume(), on: true, node: None }).is_err());
        assert!(admit_volume(&Request::Maintenance { volume: volume(), on: true }).is_err());
        assert!(admit_volume(&Request::Trim { volume: volume(), from: 0 }).is_err());
        assert_eq!(admit_volume(&Request::News { volume: volume() }).unwrap(), None);
        assert_eq!(admit_volume(&Request::Renew { volume: volume() }).unwrap().unwrap(), "volume renew V");
    }
}
