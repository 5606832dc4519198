use super::*;
use csv_api_client::model::PlannedMove;
use csv_cluster::db::NodeState;
use csv_requests::testbed::Bed;
use serde_json::json;

/// A healthy cluster as n1 reports it. All nodes have direct I/O to the volume V.
fn cluster(count: u32) -> Observation {
    let bed = Bed::nodes(count);
    let mode = |id| json!({ "node": format!("n{id}"), "mode": "direct", "reason": "", "since_unix_ms": 0 });
    let member = |id| json!({ "node": format!("n{id}"), "node_id": id, "generation": 1, "incarnation": 1, "state": "admitted" });
    let volume = json!({
        "name": "V", "fs": "xfs", "state": "online", "reason": "", "preferred": [], "path": "/V", "id": "",
        "epoch": 1, "since_unix_ms": 0, "online": true, "control": "auto",
        "modes": Vec::from_iter((1..=count).map(mode)), "members": Vec::from_iter((1..=count).map(member)),
    });
    Observation {
        api_node: "n1".to_owned(),
        quorum: bed.status().quorum,
        nodes: bed.db.nodes.into_values().collect(),
        volumes: vec![serde_json::from_value(volume).unwrap()],
        moves: Vec::new(),
        rebooting: Vec::new(),
    }
}

fn of(nodes: &[&str]) -> Options {
    Options { nodes: nodes.iter().map(|name| (*name).to_owned()).collect(), ..Options::default() }
}

fn planned(to: &[&str]) -> PlannedMove {
    PlannedMove { kind: "group".into(), name: "g".into(), to: of(to).nodes, note: "no memory".into() }
}

/// Executes the current step as a cluster without faults would.
fn execute(update: &mut RollingUpdate, seen: &mut Observation) {
    let (name, step) = update.current().unwrap();
    let node = seen.nodes.iter_mut().find(|node| node.name == name).unwrap();
    match step {
        Step::Check | Step::Confirm | Step::Recover => {
            assert!((0..OBSERVATIONS_MIN).any(|_| update.observe(seen).unwrap()));
            return;
        }
        Step::Drain => node.admin = AdminState::Paused,
        Step::Run => {}
        Step::Resume => node.admin = AdminState::Active,
    }
    update.advance();
}

/// An update of three nodes in which n2, the first, has reached `step`.
fn at(step: Step, options: Options) -> (RollingUpdate, Observation) {
    let mut seen = cluster(3);
    let mut update = RollingUpdate::plan(options, &seen).unwrap();
    while update.current() != Some(("n2", step)) {
        execute(&mut update, &mut seen);
    }
    (update, seen)
}

#[test]
fn the_node_of_the_api_comes_last() {
    let order = |nodes: &[&str]| {
        let update = RollingUpdate::plan(of(nodes), &cluster(3))?;
        Ok(Vec::from_iter(update.nodes().iter().map(|update| update.node.as_str())).join(","))
    };
    assert_eq!(order(&[]), Ok("n2,n3,n1".to_owned()));
    assert_eq!(order(&["n1", "N3", "n2"]), Ok("n3,n2,n1".to_owned()));
    assert_eq!(order(&["n2", "N2"]), Err(Obstacle::ListedTwice("n2".into())));
    assert_eq!(order(&["n9"]), Err(Obstacle::UnknownNode("n9".into())));
}

#[test]
fn a_node_that_is_paused_before_its_turn_is_updated_and_stays_paused() {
    let (mut update, mut seen) = at(Step::Run, of(&[]));
    seen.nodes[2].admin = AdminState::Paused;
    let mut commands = Vec::new();
    while let Some((node, step)) = update.current() {
        commands.extend((step == Step::Run).then(|| node.to_owned()));
        execute(&mut update, &mut seen);
    }
    assert_eq!(commands, ["n2", "n3", "n1"]);
    let states = Vec::from_iter(seen.nodes.iter().map(|node| node.admin));
    assert_eq!(states, [AdminState::Active, AdminState::Active, AdminState::Paused]);
}

#[test]
fn a_node_that_cannot_be_spared_is_neither_drained_nor_updated() {
    type Fault = fn(&mut Observation);
    let immovable = Obstacle::Immovable { kind: "group".into(), name: "g".into(), why: "no memory".into() };
    let cases: [(Fault, Obstacle); 8] = [
        (|seen| seen.quorum.tolerates = None, Obstacle::NoQuorum),
        (|seen| seen.quorum.tolerates = Some(0), Obstacle::QuorumAtRisk("n2".into())),
        (|seen| seen.nodes[2].state = NodeState::Isolated, Obstacle::NotUp("n3".into())),
        (|seen| seen.nodes[2].leaving = true, Obstacle::NotUp("n3".into())),
        (|seen| seen.nodes[2].admin = AdminState::Draining, Obstacle::OtherLeaving("n3".into())),
        (
            |seen| seen.nodes.iter_mut().for_each(|node| node.admin = AdminState::Paused),
            Obstacle::OnlyActive("n2".into()),
        ),
        (|seen| seen.volumes[0].state = "failed".into(), Obstacle::VolumeDown("V".into())),
        (|seen| seen.moves.push(planned(&[])), immovable),
    ];
    for (fault, obstacle) in cases {
        for step in [Step::Check, Step::Confirm] {
            let (mut update, mut seen) = at(step, of(&[]));
            fault(&mut seen);
            assert_eq!(update.observe(&seen), Err(obstacle.clone()));
            assert_eq!(update.current(), Some(("n2", step)));
        }
    }
}

#[test]
fn the_command_runs_only_on_a_drained_node() {
    let (mut update, mut seen) = at(Step::Confirm, of(&[]));
    seen.moves.push(planned(&["n3"]));
    assert_eq!(update.observe(&seen), Err(Obstacle::NotDrained("n2".into())));
    assert_eq!(update.observe(&cluster(3)), Err(Obstacle::NotDrained("n2".into())));
}

#[test]
fn only_two_nodes_may_do_without_a_spare_vote() {
    let spare = |count, without_witness, tolerates| {
        let mut seen = cluster(count);
        seen.quorum.tolerates = Some(tolerates);
        RollingUpdate::plan(Options { without_witness, ..of(&[]) }, &seen)?.can_spare("n1", &seen)
    };
    assert_eq!(spare(2, false, 0), Err(Obstacle::NoWitness));
    assert_eq!((spare(2, true, 0), spare(2, false, 1)), (Ok(()), Ok(())));
    assert_eq!(spare(3, true, 0), Err(Obstacle::QuorumAtRisk("n1".into())));
    assert_eq!(spare(1, true, 0), Err(Obstacle::OnlyActive("n1".into())));
}

#[test]
fn a_restart_is_recognised_by_its_incarnation() {
    let (mut update, mut seen) = at(Step::Recover, Options { wait_for_restart: true, ..of(&[]) });
    let (node, volume) = (|| "n2".to_owned(), || "V".to_owned());
    assert_eq!(update.observe(&seen), Err(Obstacle::NotRestarted(node())));
    seen.nodes[1].state = NodeState::Down;
    assert_eq!(update.observe(&seen), Err(Obstacle::NotUp(node())));
    // The reported mode is still that of the previous incarnation.
    (seen.nodes[1].state, seen.nodes[1].incarnation) = (NodeState::Up, 2);
    assert_eq!(update.observe(&seen), Err(Obstacle::NotDirect { node: node(), volume: volume() }));
    seen.volumes[0].members[1].incarnation = 2;
    seen.volumes[0].modes[1].mode = "unavailable".into();
    assert_eq!(update.observe(&seen), Err(Obstacle::VolumeUnusable { node: node(), volume: volume() }));
    seen.volumes[0].modes[1].mode = "block-redirected".into();
    assert_eq!(update.observe(&seen), Err(Obstacle::NotDirect { node: node(), volume: volume() }));
    seen.volumes[0].modes[1].mode = "direct".into();
    execute(&mut update, &mut seen);
    assert_eq!(update.current(), Some(("n2", Step::Resume)));
}

#[test]
fn a_node_that_was_redirected_may_stay_so() {
    let (mut update, mut seen) = at(Step::Confirm, of(&["n2"]));
    seen.volumes[0].modes[1].mode = "block-redirected".into();
    while update.current().is_some() {
        execute(&mut update, &mut seen);
    }
    assert!(update.nodes()[0].updated);
}

#[test]
fn good_observations_count_only_in_a_row() {
    let (mut update, seen) = at(Step::Recover, of(&[]));
    let mut partitioned = seen.clone();
    partitioned.quorum.tolerates = None;
    let twice = |update: &mut RollingUpdate| [update.observe(&seen), update.observe(&seen)];
    assert_eq!(twice(&mut update), [Ok(false), Ok(false)]);
    assert_eq!(update.observe(&partitioned), Err(Obstacle::NoQuorum));
    assert_eq!(twice(&mut update), [Ok(false), Ok(false)]);
    update.lose_contact();
    assert_eq!(twice(&mut update), [Ok(false), Ok(false)]);
    assert_eq!(update.observe(&seen), Ok(true));
}

#[test]
fn the_advice_names_the_state_and_the_remaining_nodes() {
    for (step, state, must_resume, rest) in [
        (Step::Check, "unchanged", false, "n2,n3,n1"),
        (Step::Drain, "may be draining", true, "n2,n3,n1"),
        (Step::Run, "partly updated", true, "n2,n3,n1"),
        (Step::Recover, "the command succeeded", true, "n3,n1"),
        (Step::Resume, "may still be paused", true, "n3,n1"),
    ] {
        let advice = at(step, of(&[])).0.advice();
        assert!(advice.contains(state) && advice.contains(&format!("`--nodes {rest}`")), "{advice}");
        assert_eq!(advice.contains("`csvctl node resume n2`"), must_resume, "{advice}");
    }
}

#[test]
fn guests_of_proxmox_stop_an_update_unless_they_are_accepted() {
    for with_proxmox_guests in [false, true] {
        let (mut update, mut seen) = at(Step::Confirm, Options { with_proxmox_guests, ..of(&[]) });
        seen.moves = vec![PlannedMove { kind: csv_file_helper::proxmox::MOVE_KIND.into(), ..planned(&[]) }];
        let outcome = update.observe(&seen);
        assert_eq!(outcome.is_ok(), with_proxmox_guests, "{outcome:?}");
        assert_eq!(matches!(outcome, Err(Obstacle::ProxmoxGuests { .. })), !with_proxmox_guests);
    }
}

#[test]
fn a_node_with_a_pending_reboot_has_not_recovered() {
    let mut seen = cluster(3);
    let baseline = seen.baseline("n1").unwrap();
    assert_eq!(seen.check_recovered("n1", &baseline, false), Ok(()));
    seen.rebooting.push("n1".into());
    assert_eq!(seen.check_recovered("n1", &baseline, false), Err(Obstacle::RebootPending("n1".into())));
}
