//! A seeded, model-based test that treats a lab like a cluster in service: random administration interleaved with faults,
//! while guests write numbered, synced records and processes on all nodes append to, truncate and rename shared files.
//!
//! After every step (`checks.rs`):
//! * no synced record is missing, and no guest has used another's disk;
//! * an aged image, which a random node writes after each step, has the expected data;
//! * no snapshot has changed, and no clone shows another file's writes;
//! * no guest was restarted unless a fault affected its node;
//! * every VM that should run does so within 60 s, without a command;
//! * every VM has the predicted size, disks and limits, and no disk move has left a file behind (`hardware.rs`);
//! * CLI and API show the true state.
//!
//! A second administrator works during each operation on a VM (`rival.rs`), and the names of removed VMs are used again.
//!
//! All settings have their defaults, except that a long run turns quarantine off, which would keep a node out for two hours after
//! its third crash. The operations are listed in `operations.rs`.
//!
//! | variable | meaning | default |
//! | --- | --- | --- |
//! | `CSV_SEED` | seed; it repeats the operations, but not the timing | from the clock |
//! | `CSV_TEST_STEPS` | number of steps | 1,000, or one per listed operation |
//! | `CSV_TEST_SHAPE` | `two` (nodes, and a disk witness), `three` or `four` | `three` |
//! | `CSV_TEST_FS` | `ext4` or `xfs` | `xfs` |
//! | `CSV_TEST_OPERATIONS` | comma-separated operations to repeat in this order | random ones |
//! | `CSV_TEST_LOAD` | `off` runs only the guests, without the load on shared files | on |

mod administration;
mod checks;
mod daily;
mod faults;
mod guest;
mod hardware;
mod load;
mod model;
mod operations;
mod rival;
mod snapshots;
pub mod worker;
mod world;

use crate::aged_image::AgedImage;
use crate::lab::Lab;
use crate::lab_setup::{BOTH_FILE_SYSTEMS, Setup};
use crate::rng::{self, Rng};
use crate::{tools, wait};
use anyhow::{Context as _, Result, bail};
use guest::BootSector;
use load::Load;
use model::{Model, Node, Power};
use operations::Operation;
use rustix::thread::CapabilitySet;
use std::fmt::Write as _;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};
use world::World;

const STEPS_DEFAULT: u64 = 1000;
/// Lines of the history in a failure message; the saved history is complete.
const HISTORY_LINES: usize = 60;
const DIAGNOSIS_DEADLINE: Duration = Duration::from_secs(20);

/// What one run does.
#[derive(Debug)]
pub struct Plan {
    seed: u64,
    steps: u64,
    shape: String,
    fs: String,
    /// Empty for random operations.
    script: Vec<&'static Operation>,
    has_load: bool,
}

impl Plan {
    /// These operations, once each. The seed chooses their nodes and VMs.
    ///
    /// # Errors
    /// An operation does not exist.
    pub fn scripted(seed: u64, shape: &str, fs: &str, names: &[&str]) -> Result<Plan> {
        let script = names.iter().map(|name| operations::named(name)).collect::<Result<Vec<_>>>()?;
        let steps = if script.is_empty() { STEPS_DEFAULT } else { script.len() as u64 };
        Ok(Plan { seed, steps, shape: shape.into(), fs: fs.into(), script, has_load: true })
    }

    /// As the variables in the module's documentation specify.
    ///
    /// # Errors
    /// A variable has an invalid value.
    pub fn from_environment() -> Result<Plan> {
        let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        let seed = rng::seed("longevity");
        let shape = variable("CSV_TEST_SHAPE").unwrap_or_else(|| "three".into());
        let fs = variable("CSV_TEST_FS").unwrap_or_else(|| "xfs".into());
        let names = variable("CSV_TEST_OPERATIONS").unwrap_or_default();
        let mut plan = Plan::scripted(seed, &shape, &fs, &names.split_terminator(',').collect::<Vec<_>>())?;
        if let Some(steps) = variable("CSV_TEST_STEPS") {
            plan.steps = steps.parse().with_context(|| format!("CSV_TEST_STEPS={steps} is not a number"))?;
        }
        plan.has_load = variable("CSV_TEST_LOAD").is_none_or(|value| value != "off");
        Ok(plan)
    }

    fn replay_command(&self, steps: u64) -> String {
        let Plan { seed, shape, fs, .. } = self;
        let mut command =
            format!("CSV_SEED={seed} CSV_TEST_STEPS={steps} CSV_TEST_SHAPE={shape} CSV_TEST_FS={fs}");
        if !self.script.is_empty() {
            let names: Vec<&str> = self.script.iter().map(|operation| operation.name).collect();
            command += &format!(" CSV_TEST_OPERATIONS={}", names.join(","));
        }
        command + if self.has_load { "" } else { " CSV_TEST_LOAD=off" } + " make test-soak"
    }
}

/// Runs the plan in a lab of its own.
///
/// # Errors
/// The first violation, with the steps that led to it and the command that replays them.
pub fn run(plan: &Plan) -> Result<()> {
    let (nodes, has_witness) = match plan.shape.as_str() {
        "two" => ("2", true),
        "three" => ("3", false),
        "four" => ("4", false),
        other => bail!("there is no cluster shape {other:?}; the shapes are two, three and four"),
    };
    println!("longevity: {}", plan.replay_command(plan.steps));
    let mut args = vec!["--size", "768M", "--all-paths", "--array", "--nodes", nodes];
    args.extend(has_witness.then_some("--witness"));
    let mut setup = Setup::new("longevity", &args).fs(&plan.fs, BOTH_FILE_SYSTEMS);
    if plan.steps > plan.script.len() as u64 {
        setup = setup.without_quarantine("a long run crashes each node many times");
    }
    let lab = Lab::start(setup)?;
    let aged = AgedImage::create(&lab, "aged.raw")?;
    let may_resize = rustix::thread::capabilities(None)?.effective.contains(CapabilitySet::SYS_RESOURCE);
    let model = Model {
        nodes: lab.nodes().iter().map(|node| (node.clone(), Node::Up)).collect(),
        has_witness,
        can_grow: plan.fs == "xfs" || may_resize,
        can_share: plan.fs == "xfs",
        copies: Default::default(),
        rival: Default::default(),
        vms: Vec::new(),
        vms_added: 0,
        just_edited: None,
        affected: Default::default(),
    };
    let (guest, rng) = (BootSector::assemble(lab.dir())?, Rng::new(plan.seed));
    let mut world =
        World { lab: &lab, guest, model, rng, load: None, aged, history: Vec::new(), began: Instant::now() };
    set_up(&mut world).map_err(|error| explain(&world, plan, 0, &error))?;
    let mut seeds = Rng::new(plan.seed);
    for number in 1..=plan.steps {
        world.rng = Rng::new(seeds.next_u64());
        step(&mut world, plan, number).map_err(|error| explain(&world, plan, number, &error))?;
    }
    shut_down(&mut world).map_err(|error| explain(&world, plan, plan.steps, &error))?;
    lab.finish()
}

/// Starts with a VM on each of two nodes.
fn set_up(world: &mut World<'_>) -> Result<()> {
    world.record("set-up");
    checks::settle(world)?;
    for node in ["n1", "n2"] {
        world.aged.verify(world.lab, node)?;
        administration::add_vm_on(world, node)?;
    }
    check(world)
}

fn step(world: &mut World<'_>, plan: &Plan, number: u64) -> Result<()> {
    let operation = match plan.script.iter().cycle().nth(usize::try_from(number - 1)?) {
        Some(operation) => *operation,
        None => operations::choose(world)?,
    };
    if !(operation.is_possible)(&world.model) {
        world.record(&format!("step {number}: {} is not possible now", operation.name));
        return Ok(());
    }
    world.record(&format!("step {number}: {}", operation.name));
    if plan.has_load {
        world.load = Some(Load::start(
            world.lab,
            &world.model.nodes_that_are(Node::Up),
            number,
            operation.load_pause_ms,
        )?);
    }
    run_with_rival(world, operation).and_then(|()| check(world)).context(operation.name)
}

fn run_with_rival(world: &mut World<'_>, operation: &Operation) -> Result<()> {
    if !operation.has_rival {
        return (operation.run)(world);
    }
    // The step's own choices do not depend on the rival.
    let node = world.model.nodes_that_are(Node::Up).pop().context("no node is up")?;
    let vms = Vec::from_iter(world.model.vms.iter().map(|vm| vm.name.clone()));
    let (lab, rival, can_share) = (world.lab, world.model.rival.next_turn(), world.model.can_share);
    std::thread::scope(|threads| {
        let second = threads.spawn(|| rival.act(lab, &node, &vms, can_share));
        let first = (operation.run)(world);
        first.and(
            second
                .join()
                .map_err(|_| anyhow::anyhow!("it has panicked"))?
                .context("the second administrator"),
        )
    })
}

fn check(world: &mut World<'_>) -> Result<()> {
    checks::settle(world)?;
    checks::data(world)?;
    let node = world.up_node()?;
    world.aged.exercise(world.lab, &node)?;
    snapshots::check(world)?;
    hardware::check(world)?;
    world.model.end_step();
    Ok(())
}

/// Stops everything gracefully, so that the file system can be checked.
fn shut_down(world: &mut World<'_>) -> Result<()> {
    world.record("shutdown");
    for index in world.model.vms_that_are(&[Power::Running]) {
        administration::turn_off(world, index, Power::Stopped)?;
    }
    for restore in [operations::named("power-on")?, operations::named("add-node")?] {
        if (restore.is_possible)(&world.model) {
            (restore.run)(world)?;
        }
    }
    check(world)?;
    let node = world.up_node()?;
    world.aged.verify(world.lab, &node)?;
    world.inject("stop", &[])
}

fn explain(world: &World<'_>, plan: &Plan, step: u64, error: &anyhow::Error) -> anyhow::Error {
    let history = world.history[world.history.len().saturating_sub(HISTORY_LINES)..].join("\n");
    let state = cluster_state(world);
    let saved = match save_evidence(world, plan, &state) {
        Ok(dir) => format!("The whole history, the logs and the serial output are in {}", dir.display()),
        Err(error) => format!("The logs could not be saved: {error:#}"),
    };
    anyhow::anyhow!(
        "step {step} of seed {} failed: {error:#}\n\nReplay: {}\n{saved}\n\n--- last steps\n{history}\n{state}",
        plan.seed,
        plan.replay_command(step)
    )
}

/// What an administrator would look at first.
fn cluster_state(world: &World<'_>) -> String {
    let mut text = format!("--- nodes in the model\n{:?}\n", world.model.nodes);
    let Some(node) = world.model.nodes_that_are(Node::Up).pop() else { return text };
    for command in ["cluster status", "volume state", "vm list", "events | tail -n 40"] {
        let ended = world.lab.exec(&node, &["sh", "-c", &format!("csvctl {command}")], DIAGNOSIS_DEADLINE);
        let output = ended.map_or_else(|error| format!("{error:#}\n"), |ended| ended.stdout + &ended.stderr);
        // Writing to a String cannot fail.
        let _ = write!(text, "--- {node}: csvctl {command}\n{output}");
    }
    text
}

fn save_evidence(world: &World<'_>, plan: &Plan, state: &str) -> Result<PathBuf> {
    let dir = tools::target_dir()?.join(format!("tmp/longevity/{}-{}-{}", plan.shape, plan.fs, plan.seed));
    std::fs::create_dir_all(&dir)?;
    std::fs::write(dir.join("history"), format!("{}\n{state}", world.history.join("\n")))?;
    let script = r#"for found in n*/log n*/state/events.jsonl *.serial load-* image-*; do
        [ ! -e "$found" ] || cp -RP --remove-destination --parents "$found" "$0"
    done"#;
    let mut shell = Command::new("sh");
    wait::run(shell.args(["-ec", script]).arg(&dir).current_dir(world.lab.dir()), DIAGNOSIS_DEADLINE)?
        .ok("copying")?;
    Ok(dir)
}
