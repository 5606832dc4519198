//! A thin 2 TiB image with tens of thousands of extents, and a load that uses it as a guest would and checks every read.

use crate::aging::{self, BLOCK_CELLS, Extents, MIB_CELLS};
use crate::cells::{self, CELL_BYTES, Stamp};
use crate::driver::Node as _;
use crate::lab::{Lab, MOUNT};
use crate::node_agent::NodeAgent;
use crate::ops::{Allocate, By, How, Op, Reply};
use crate::rng::Rng;
use anyhow::{Context as _, Result, bail};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

pub const SIZE_BYTES: u64 = 2 << 40;
/// Their map does not fit into one message of the control protocol. They take 156 MiB.
const EXTENTS: u64 = 40_000;
/// A miss loads more extents than this, so reading one in so many loads the whole map.
const SAMPLE_STEP: usize = 61;
/// The load changes this many extents and as many holes. Each may take an allocation unit of 1 MiB.
const CHANGED_EXTENTS: u64 = 16;
const EXERCISE_STEPS: usize = 24;
const LOAD_PAUSE: Duration = Duration::from_millis(20);
const SLOT: u32 = 0;

/// An image and its expected contents. A clone of this value describes a snapshot.
#[derive(Debug, Clone)]
pub struct AgedImage {
    name: String,
    extents: Extents,
    /// The cells that were written or discarded since the image was created.
    changes: BTreeMap<u64, Option<Stamp>>,
    rng: Rng,
}

impl AgedImage {
    /// Creates `name`, relative to the volume. Its first GiB is a hole that this type never touches.
    ///
    /// # Errors
    /// See [`aging::create`].
    pub fn create(lab: &Lab, name: &str) -> Result<AgedImage> {
        AgedImage::with_extents(lab, name, EXTENTS)
    }

    /// As [`AgedImage::create`], with another number of extents.
    ///
    /// # Errors
    /// See [`aging::create`].
    pub fn with_extents(lab: &Lab, name: &str, count: u64) -> Result<AgedImage> {
        let (extents, began) = (Extents::scattered(0, count), Instant::now());
        aging::create(lab, &format!("{MOUNT}/{name}"), SIZE_BYTES, &[extents])?;
        println!("{name}: aged to {count} extents in {} ms", began.elapsed().as_millis());
        Ok(AgedImage { name: name.to_owned(), extents, changes: BTreeMap::new(), rng: Rng::new(count) })
    }

    /// Describes a snapshot or clone that was just made of this image.
    #[must_use]
    pub fn copied_to(&mut self, name: &str) -> AgedImage {
        let rng = Rng::new(self.rng.next_u64());
        AgedImage { name: name.to_owned(), rng, ..self.clone() }
    }

    /// Checks every place that the load changes, and a sample of the other extents that makes the node load the whole map.
    ///
    /// # Errors
    /// A read fails or returns other data.
    pub fn verify(&self, lab: &Lab, node: &str) -> Result<()> {
        let mut agent = NodeAgent::start(lab, node, MOUNT)?;
        agent.expect(&Op::OpenToRead { slot: SLOT, name: self.name.clone() }, &Reply::Done)?;
        self.scan(&mut agent).with_context(|| format!("{} on {node}", self.name))?;
        agent.stop()
    }

    /// Runs a few steps of the load on a node, and syncs them.
    ///
    /// # Errors
    /// An operation fails, or a read returns other data.
    pub fn exercise(&mut self, lab: &Lab, node: &str) -> Result<()> {
        let mut agent = self.open(lab, node)?;
        (0..EXERCISE_STEPS)
            .try_for_each(|_| self.step(&mut agent))
            .and_then(|()| close(agent))
            .with_context(|| format!("{} on {node}", self.name))
    }

    /// Loads the whole map on a node, and then runs the load there in the background.
    ///
    /// # Errors
    /// As [`AgedImage::verify`].
    pub fn start_load(mut self, lab: &Lab, node: &str) -> Result<ImageLoad> {
        let (mut agent, place) = (self.open(lab, node)?, format!("{} on {node}", self.name));
        self.scan(&mut agent).with_context(|| place.clone())?;
        let (running, stopped) = channel();
        let thread = std::thread::spawn(move || {
            while stopped.recv_timeout(LOAD_PAUSE) == Err(RecvTimeoutError::Timeout) {
                self.step(&mut agent).with_context(|| place.clone())?;
            }
            close(agent).context(place).map(|()| self)
        });
        Ok(ImageLoad { running, thread })
    }

    fn open(&self, lab: &Lab, node: &str) -> Result<NodeAgent> {
        let mut agent = NodeAgent::start(lab, node, MOUNT)?;
        let how = How { direct: true, ..How::default() };
        agent.expect(&Op::Open { slot: SLOT, name: self.name.clone(), how }, &Reply::Done)?;
        Ok(agent)
    }

    /// The first cell of a block that the load changes: an aged one for even numbers, else one in an empty allocation unit.
    fn place(&self, number: u64) -> u64 {
        self.extents.start(number / 2 * self.extents.count / CHANGED_EXTENTS) + number % 2 * 2 * MIB_CELLS
    }

    fn scan(&self, agent: &mut NodeAgent) -> Result<()> {
        let sample =
            (0..self.extents.count).rev().step_by(SAMPLE_STEP).map(|index| self.extents.start(index));
        let places = (0..2 * CHANGED_EXTENTS).map(|number| self.place(number));
        BTreeSet::from_iter(sample.chain(places)).into_iter().try_for_each(|at| self.check(agent, at))
    }

    /// Reads a block and the hole after it.
    fn check(&self, agent: &mut NodeAgent, at: u64) -> Result<()> {
        let read = Op::ReadCells { slot: SLOT, by: By::Call, at, cells: 2 * BLOCK_CELLS };
        let reply = agent.call(&read)?;
        let Reply::Cells { runs, .. } = reply else { bail!("{read:?}: {reply:?}") };
        let expected = |cell| self.changes.get(&cell).copied().unwrap_or_else(|| self.extents.value(cell));
        cells::compare(&runs, at..at + 2 * BLOCK_CELLS, expected)
    }

    fn step(&mut self, agent: &mut NodeAgent) -> Result<()> {
        let (number, extent) = (self.rng.below(2 * CHANGED_EXTENTS), self.rng.below(self.extents.count));
        let at = self.place(number);
        match self.rng.below(8) {
            0..2 => self.check(agent, self.extents.start(extent)),
            2 => self.check(agent, at),
            3..6 => {
                let stamp =
                    Stamp { file: self.extents.file, cell: u32::try_from(at)?, write: self.rng.next_u64() };
                self.changes.extend((at..at + BLOCK_CELLS).zip((0..).map(|cell| Some(stamp.after(cell)))));
                let write = Op::WriteCells { slot: SLOT, by: By::Call, at, cells: BLOCK_CELLS, stamp };
                agent.expect(&write, &Reply::Count { count: BLOCK_CELLS * CELL_BYTES })
            }
            6 => {
                self.changes.extend((at..at + BLOCK_CELLS).map(|cell| (cell, None)));
                let (offset, len) = (at * CELL_BYTES, MIB_CELLS * CELL_BYTES);
                agent.expect(&Op::Allocate { slot: SLOT, kind: Allocate::Punch, offset, len }, &Reply::Done)
            }
            _ => agent.expect(&Op::SyncData { slot: SLOT }, &Reply::Done),
        }
    }
}

fn close(mut agent: NodeAgent) -> Result<()> {
    agent.expect(&Op::SyncData { slot: SLOT }, &Reply::Done)?;
    agent.stop()
}

/// Reads, first writes, overwrites, discards and flushes, none of which may fail. Dropping it stops the load.
#[derive(Debug)]
pub struct ImageLoad {
    running: Sender<()>,
    thread: JoinHandle<Result<AgedImage>>,
}

impl ImageLoad {
    /// Syncs and closes the image.
    ///
    /// # Errors
    /// An operation has failed, or a read has returned other data.
    pub fn stop(self) -> Result<AgedImage> {
        drop(self.running);
        self.thread.join().ok().context("the load on the aged image panicked")?
    }
}
