//! The lab and its model, as operations and checks use them.

use super::guest::BootSector;
use super::load::Load;
use super::model::{Boot, Model, Node, Power};
use crate::aged_image::AgedImage;
use crate::lab::Lab;
use crate::rng::Rng;
use anyhow::{Context as _, Result};
use serde_json::Value;
use std::time::Instant;

#[derive(Debug)]
pub(super) struct World<'a> {
    pub(super) lab: &'a Lab,
    pub(super) guest: BootSector,
    pub(super) model: Model,
    /// Seeded for each step, so that one choice that depends on timing does not change all later ones.
    pub(super) rng: Rng,
    pub(super) load: Option<Load>,
    pub(super) aged: AgedImage,
    /// Every step, with its commands and faults.
    pub(super) history: Vec<String>,
    pub(super) began: Instant,
}

impl World<'_> {
    pub(super) fn record(&mut self, text: &str) {
        let line = format!("{:7.1} s {text}", self.began.elapsed().as_secs_f64());
        println!("{line}");
        self.history.push(line);
    }

    pub(super) fn pick<T: Clone>(&mut self, from: &[T]) -> Result<T> {
        from.get(self.rng.index(from.len()))
            .cloned()
            .context("the operation's precondition left nothing to choose from")
    }

    pub(super) fn up_node(&mut self) -> Result<String> {
        self.pick(&self.model.nodes_that_are(Node::Up))
    }

    pub(super) fn up_node_except(&mut self, node: &str) -> Result<String> {
        let mut nodes = self.model.nodes_that_are(Node::Up);
        nodes.retain(|other| other != node);
        self.pick(&nodes)
    }

    /// Runs and records a csvctl command on any running member.
    pub(super) fn ctl(&mut self, args: &[&str]) -> Result<String> {
        let node = self.up_node()?;
        self.ctl_on(&node, args)
    }

    pub(super) fn ctl_on(&mut self, node: &str, args: &[&str]) -> Result<String> {
        self.record(&format!("    {node}: csvctl {}", args.join(" ")));
        self.lab.ctl(node, args)
    }

    /// Runs and records `csvctl lab VERB ARGS`.
    pub(super) fn inject(&mut self, verb: &str, args: &[&str]) -> Result<()> {
        self.record(&format!("    lab {verb} {}", args.join(" ")));
        self.lab.lab(verb, args).map(drop)
    }

    /// Runs a csvctl command that prints JSON.
    pub(super) fn query(&self, node: &str, args: &[&str]) -> Result<Value> {
        let text = self.lab.ctl(node, args)?;
        serde_json::from_str(&text)
            .with_context(|| format!("{node}: csvctl {} printed {text:?}", args.join(" ")))
    }

    /// The VMs that have a QEMU process on the node, whatever the cluster believes.
    pub(super) fn qemus(&self, node: &str) -> Result<Vec<String>> {
        let text = self.lab.sh(node, "pgrep -l '^vm-' || true")?;
        Ok(text.lines().filter_map(|line| Some(line.split_once(" vm-")?.1.to_owned())).collect())
    }

    /// Declares that a fault is about to affect the node: its guests may restart, and its processes may get errors.
    pub(super) fn affect(&mut self, node: &str) -> Result<()> {
        // The balancer may have started a migration since the last check.
        let present = self.qemus(node)?;
        for vm in self.model.vms.iter_mut().filter(|vm| vm.power == Power::Running) {
            if vm.node == node || present.contains(&vm.name) {
                vm.boot = Boot::Excused;
            }
        }
        self.model.affected.insert(node.to_owned());
        Ok(())
    }
}
