//! Checks `routes.txt` against csvctl and the API.

use crate::{Cluster, csvctl, proxy};

fn table() -> impl Iterator<Item = (&'static str, &'static str)> {
    include_str!("../routes.txt").lines().filter_map(|line| line.split_once(" | "))
}

#[test]
fn every_command_is_listed() {
    let (cluster, mut open, mut count) = (Cluster::new(), vec![String::new()], 0);
    while let Some(command) = open.pop() {
        let help = cluster.ok(&format!("help {command}"));
        let Some((_, rest)) = help.split_once("\nCommands:\n").filter(|_| command != "lab ") else {
            assert!(
                table().any(|(line, _)| format!("{line} ").starts_with(&command)),
                "routes.txt lacks {command}"
            );
            count += 1;
            continue;
        };
        let names = rest.lines().map_while(|line| line.strip_prefix("  ")?.split(' ').next());
        open.extend(
            names.filter(|name| !["", "help"].contains(name)).map(|name| format!("{command}{name} ")),
        );
    }
    assert!(count > 90, "only {count} commands were found");
}

#[test]
fn every_command_takes_its_route_or_refuses_a_url() {
    let (cluster, description, (sender, requests)) =
        (Cluster::new(), csv_api_server::description(), std::sync::mpsc::channel());
    let dir = proxy::start(&cluster, move |request| {
        sender.send(request.split_once(" HTTP").unwrap().0.split('?').next().unwrap().to_owned()).unwrap();
        let is_harmless = ["GET", "PUT /v1/quorum ", "PUT /v1/rolling-updates/"]
            .iter()
            .any(|start| request.starts_with(start));
        if is_harmless { request } else { proxy::NOTHING }.to_owned()
    });
    std::fs::write(cluster.dir.path().join("token"), "t").unwrap();
    for (line, route) in table().filter(|(_, route)| !route.starts_with("none: ")) {
        if route.starts_with("local: ") {
            cluster.refuses(
                1,
                &format!("--url https://node.invalid --token-file token {line}"),
                "without --url",
            );
            continue;
        }
        let (method, path) = route.trim_start_matches("here or ").split_once(' ').unwrap();
        assert!(description["paths"][path][method.to_lowercase()].is_object(), "the API lacks {route}");
        if !route.starts_with("here or ") {
            let (output, sent) =
                (csvctl(dir.path(), line).output().unwrap(), Vec::from_iter(requests.try_iter()));
            let is_route = |request: &String| {
                request.matches('/').count() == route.matches('/').count()
                    && request
                        .split('/')
                        .zip(route.split('/'))
                        .all(|(is, wanted)| is == wanted || wanted.starts_with('{'))
            };
            assert!(sent.iter().any(is_route), "{line} has sent {sent:?}: {output:?}");
        }
    }
}
