//! A guest that is paused while its resource's thread is blocked in a verb.

#![allow(
    clippy::unwrap_used,
    clippy::wildcard_enum_match_arm,
    unreachable_pub,
    missing_debug_implementations,
    reason = "tests"
)]

mod common;

use common::{LEASE_MS, Node, Rhs, is_there, spec, until};
use csv_resource_host::api::Spec;
use csv_resource_host::protocol::{Entry, FromHost, PAUSE_VERB, ToHost};
use serde_json::Value;
use std::process::{Child, Command};

struct Frozen {
    rhs: Rhs,
    node: Node,
    spec: Spec,
    guest: Child,
}

impl Frozen {
    fn new() -> Frozen {
        let node = Node::new();
        let guest = Command::new("sleep").arg("600").spawn().unwrap();
        let (pid, when) = (guest.id().to_string(), node.path("when"));
        std::fs::write(&when, "").unwrap();
        // A VM makes this directory for its state file.
        std::fs::create_dir_all(node.path("run/rhs/state")).unwrap();
        let mut spec =
            spec("vm", "Test", &[("guest", &pid), ("hang", "control"), ("when", when.to_str().unwrap())]);
        spec.deadlock_timeout_ms = 50;
        let frozen = Frozen { rhs: node.start("shared"), node, spec, guest };
        frozen.rhs.open(&frozen.spec);
        frozen.rhs.call("vm", Entry::Online);
        frozen.rhs.begin("vm", Entry::control("count", Value::Null));
        until("the verb to hang", || frozen.rhs.lease(LEASE_MS).iter().any(|stuck| stuck.entry == "control"));
        frozen.expire_lease();
        frozen
    }

    fn expire_lease(&self) {
        self.rhs.say(ToHost::Lease { for_ms: 0, at_boot_ms: None, pause: ["vm".to_owned()].into() });
        assert_eq!(self.rhs.lease_over(), []);
        until("the guest to stop", || self.is_stopped());
    }

    fn is_stopped(&self) -> bool {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.guest.id())).unwrap();
        stat.rsplit_once(") ").unwrap().1.starts_with('T')
    }

    fn end_verb(&self) {
        std::fs::remove_file(self.node.path("when")).unwrap();
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        self.guest.kill().unwrap();
        self.guest.wait().unwrap();
    }
}

#[test]
fn the_guest_resumes_and_pauses_again_while_the_verb_is_blocked() {
    let frozen = Frozen::new();
    let marker = frozen.node.path("run/rhs/state/vm.paused");
    for is_last in [false, true] {
        assert!(marker.exists());
        frozen.rhs.lease(LEASE_MS);
        frozen.rhs.adopt(&frozen.spec).unwrap();
        assert!(!frozen.is_stopped() && !marker.exists());
        frozen.rhs.event("resumed after");
        if !is_last {
            frozen.expire_lease();
        }
    }
    frozen.end_verb();
    assert_eq!(frozen.rhs.control("vm", "count"), 1);
    until("the resource to be told", || frozen.node.path("run/test/vm.resumed").exists());
    assert!(!frozen.rhs.has_said(|said| matches!(said, FromHost::Failed { .. })));
}

#[test]
fn a_further_pause_does_not_wait_for_the_verb() {
    let frozen = Frozen::new();
    frozen.expire_lease();
    frozen.rhs.call("vm", Entry::control(PAUSE_VERB, frozen.spec.generation.into()));
    assert!(frozen.is_stopped());
}

#[test]
fn a_termination_does_not_wait_for_the_verb() {
    for entry in [Entry::Terminate, Entry::Offline] {
        let frozen = Frozen::new();
        let call = frozen.rhs.begin("vm", entry);
        until("the guest to exit", || !is_there(frozen.guest.id().into()));
        frozen.end_verb();
        frozen.rhs.done(call);
    }
}

#[test]
fn the_guest_does_not_resume_without_a_lease() {
    let frozen = Frozen::new();
    let why = frozen.rhs.why_not(frozen.rhs.open_begin(&frozen.spec, true));
    assert!(why.contains("no lease") && frozen.is_stopped(), "{why}");
}

#[test]
fn the_guest_does_not_resume_under_another_ownership() {
    let frozen = Frozen::new();
    frozen.rhs.lease(LEASE_MS);
    let call = frozen.rhs.open_begin(&Spec { generation: 2, ..frozen.spec.clone() }, true);
    // The host reads its messages in order, so it has seen the adoption when it answers this one.
    frozen.rhs.why_not(frozen.rhs.begin("absent", Entry::IsAlive));
    frozen.end_verb();
    let found = frozen.rhs.done(call);
    assert!(found["why"].as_str().unwrap().contains("another node") && frozen.is_stopped(), "{found}");
}
