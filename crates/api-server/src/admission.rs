//! What a credential from the network is worth on this node. Without quorum, a node cannot know that it was revoked.

use crate::Result;
use crate::call::Api;
use crate::route::Route;
use csv_api_client::model::ProblemKind;
use csv_api_client::model::{Problem, Role, Session};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Quorum {
    Held,
    /// csvd has just started, and has not heard from the leader yet.
    Awaited,
    Lost,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Admission {
    Accept,
    /// Serve the request without anything that is hidden from readers.
    AsReader,
    /// Bring the database up to date, and check the credential again.
    Confirm,
    Refuse,
}

fn decide(route: Route, role: Role, quorum: Quorum) -> Admission {
    let needs = route.needs.unwrap_or(Role::Read);
    // The router refuses an insufficient role itself.
    if role < needs || route.shows_role {
        return Admission::Accept;
    }
    match quorum {
        Quorum::Held if needs > Role::Read && route.is_audited => Admission::Confirm,
        Quorum::Held => Admission::Accept,
        Quorum::Awaited | Quorum::Lost if needs == Role::Read => Admission::AsReader,
        // A change waits for an election, but the console's polls must not pile up.
        Quorum::Lost if route.at.starts_with("GET") => Admission::Refuse,
        Quorum::Awaited | Quorum::Lost => Admission::Confirm,
    }
}

/// The session under which a request with this token or session credential is served.
pub(crate) fn session(api: &Api, route: Route, bearer: &str) -> Result<Session> {
    let node = &*api.node;
    // The credential may have been created on another node a moment ago.
    let known = api.access.session(node, bearer).or_else(|problem| {
        node.ask(csv_requests::request::CatchUpBriefly {})
            .map_err(|_| problem)
            .and_then(|()| api.access.session(node, bearer))
    })?;
    let quorum = match (node.status()?.cut_off, node.stale_since_unix_ms()) {
        (None, _) => Quorum::Held,
        (Some(_), None) => Quorum::Awaited,
        (Some(_), Some(_)) => Quorum::Lost,
    };
    match decide(route, known.role, quorum) {
        Admission::Accept => Ok(known),
        Admission::AsReader => Ok(Session { role: Role::Read, ..known }),
        Admission::Confirm => node.fresh_db().and_then(|_| api.access.session(node, bearer)),
        Admission::Refuse => Err(Problem::new(
            ProblemKind::Unavailable,
            format!(
                "{} has no quorum, so it cannot check that your credential is still valid",
                node.config().node
            ),
            "Try another node, or run csvctl as root on this one.",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_quorum_an_administrator_gets_what_a_reader_gets() {
        let route = |at: &'static str, needs, is_audited| Route {
            at,
            needs: Some(needs),
            is_audited,
            summary: "",
            query: Vec::new,
            has_task: false,
            shows_role: false,
        };
        use Admission::{Accept, AsReader, Confirm, Refuse};
        let list = route("GET /v1/resources", Role::Read, false);
        for (route, expected) in [
            (list, [Accept, AsReader, AsReader]),
            (Route { shows_role: true, ..list }, [Accept, Accept, Accept]),
            (route("GET /v1/notifications", Role::Administer, false), [Accept, Confirm, Refuse]),
            (route("GET /v1/files/content", Role::Administer, true), [Confirm, Confirm, Refuse]),
            (route("POST /v1/backup", Role::Administer, true), [Confirm, Confirm, Confirm]),
            (route("POST /v1/control", Role::Operate, false), [Accept, Confirm, Confirm]),
        ] {
            let states = [Quorum::Held, Quorum::Awaited, Quorum::Lost];
            assert_eq!(
                states.map(|quorum| decide(route, Role::Administer, quorum)),
                expected,
                "{}",
                route.at
            );
        }
    }
}
