//! One run of the checker: files, who works where in each round, and what is looked at when a round is over.

use super::blocks::Blocks;
use super::guards::{self, GUARDED_CELLS, Guards, KINDS};
use super::images;
use super::log::Log;
use super::oracle::Claim;
use super::plain::{self, GROWING, REWRITTEN};
use super::sharing::Sharing;
use super::tails::{self, HEAD_CELLS, LOG_CELLS_MAX, SIZE_MAX, Tails};
use super::ways::Ways;
use super::worker::{Excuse, Excused, IMAGES, Node, Shared, Worker, file_name};
use crate::cells::CELL_BYTES;
use crate::ops::{By, How, Op, Reply};
use crate::rng::Rng;
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use std::time::Duration;

/// Files of a fixed size, in cells: none is a whole number of blocks, and the last one is so large that it
/// keeps its holes.
const BLOCKS: [(u32, u64); 4] = [(1, 1021), (2, 1530), (3, 403), (4, 30_011)];
const TAILS: [u32; 4] = [11, 12, 13, 14];
const QUIET: [u32; 4] = [15, 16, 17, 18];
const GUARDED: [u32; KINDS.len()] = [21, 22, 23];
const LOG: u32 = 31;
/// More than any file has.
const ALL_CELLS: u64 = 2 * LOG_CELLS_MAX;
/// Longest region of one worker.
const REGION_CELLS_MAX: u64 = 120;
/// Workers of a node: most overwrite blocks, so that many writes are under way when something happens.
const ROLES: u8 = 7;
const TAILS_ROLE: u8 = 3;
const IMAGES_ROLE: u8 = 4;
const PLAIN_ROLE: u8 = 5;
/// More than there are files.
const SYNC_TRIES: u32 = 200;
/// Number of the first who only checks.
const JUDGE: u8 = 200;
/// The number of the worker that takes snapshots.
const SHARER: u8 = JUDGE - 1;

enum Load {
    Blocks(Blocks),
    Tails(Tails),
    Guards(Guards),
    Images { apart: bool },
    Plain { apart: bool },
    Idle,
}

/// See the module's text.
#[derive(Debug)]
pub struct Checker<'a> {
    nodes: Vec<&'a dyn Node>,
    shared: Shared,
    ways: Ways,
    seed: u64,
    rng: Rng,
    round: u64,
    /// If set, one more worker takes snapshots and clones of the files.
    pub sharing: Option<Sharing<'a>>,
}

impl<'a> Checker<'a> {
    /// Makes the files, in the nodes' empty directory.
    ///
    /// # Errors
    /// They cannot be made.
    pub fn new(nodes: Vec<&'a dyn Node>, ways: Ways, seed: u64) -> Result<Checker<'a>> {
        let shared = Shared::default();
        let mut seat = nodes.first().context("no nodes")?.sit()?;
        let mut make = |name: &str, cells: u64| -> Result<()> {
            let how = How { create: true, exclusive: true, ..How::default() };
            let open = Op::Open { slot: 0, name: name.into(), how };
            for op in [open, Op::SetLen { slot: 0, size: cells * CELL_BYTES }, Op::Close { slot: 0 }] {
                let reply = seat.call(&op)?;
                ensure!(reply == Reply::Done, "{op:?}: {reply:?}");
            }
            Ok(())
        };
        let fixed = BLOCKS.into_iter().chain(REWRITTEN).chain(GUARDED.map(|file| (file, GUARDED_CELLS)));
        for (file, cells) in fixed {
            make(&file_name(file), cells)?;
            shared.book().oracle.add(file, cells, cells);
        }
        for file in TAILS.into_iter().chain(QUIET).chain(GROWING) {
            make(&file_name(file), HEAD_CELLS)?;
            shared.book().oracle.add(file, HEAD_CELLS, SIZE_MAX);
        }
        for file in IMAGES {
            let zones = images::add(&mut shared.book().oracle, file, nodes[0].aged_extents());
            nodes[0].create_aged(&file_name(file), &zones)?;
        }
        make(&file_name(LOG), 0)?;
        shared.book().log = Log::new(LOG);
        let workers = ROLES * u8::try_from(nodes.len())?;
        guards::prepare(&mut |name| make(name, 0), workers)?;
        let synced = seat.call(&Op::SyncDir)?;
        ensure!(synced == Reply::Done, "making the new files durable: {synced:?}");
        seat.leave();
        Ok(Checker { nodes, shared, ways, seed, rng: Rng::new(seed), round: 0, sharing: None })
    }

    /// What the workers share.
    #[must_use]
    pub fn shared(&self) -> &Shared {
        &self.shared
    }

    /// Lets the workers work while `trouble` comes and goes; with `apart` no node touches what another one
    /// works on.
    ///
    /// # Errors
    /// The first fault that a worker found; else what went wrong with the trouble.
    pub fn work(&mut self, apart: bool, trouble: impl FnOnce(&Shared) -> Result<()>) -> Result<()> {
        self.round += 1;
        let mut claims = self.deal(apart)?;
        let mut sharing = self.sharing.take();
        let sharer = self.nodes[self.rng.index(self.nodes.len())];
        let shared = &self.shared;
        shared.set_over(false);
        let worked = std::thread::scope(|scope| {
            let mut threads = Vec::new();
            if let Some(sharing) = sharing.as_mut().filter(|_| !apart) {
                let worker = Worker::new(SHARER, sharer, shared, &self.ways, self.seed ^ self.round << 32);
                threads
                    .push(scope.spawn(move || share(worker, sharing).inspect_err(|_| shared.set_over(true))));
            }
            for (number, claims) in (0u8..).zip(claims.drain(..)) {
                let node = self.nodes[usize::from(number / ROLES)];
                let seed = self.seed ^ self.round << 32;
                let mut worker = Worker::new(number, node, shared, &self.ways, seed);
                worker.claims = claims;
                let load = self.load(number, apart.then_some(&worker.claims));
                threads.push(scope.spawn(move || {
                    let worked = run(worker, load);
                    if worked.is_err() {
                        shared.set_over(true);
                    }
                    worked
                }));
            }
            let troubled = trouble(shared);
            shared.set_over(true);
            let mut worked = Ok(());
            for thread in threads {
                let ended = thread.join().map_err(|_| anyhow!("a worker panicked")).and_then(|ended| ended);
                worked = worked.and(ended);
            }
            match (worked, troubled) {
                (Err(fault), Err(trouble)) => Err(fault.context(format!("besides: {trouble:#}"))),
                (worked, troubled) => worked.and(troubled),
            }
        });
        self.sharing = sharing;
        worked
    }

    /// With `own` nothing else is touched.
    fn load(&self, number: u8, own: Option<&Vec<Claim>>) -> Load {
        let may = |file: u32| own.is_none_or(|own| own.iter().any(|claim| claim.0 == file));
        match number % ROLES {
            0..TAILS_ROLE => {
                Load::Blocks(Blocks::on(BLOCKS.into_iter().filter(|(file, _)| may(*file)).collect()))
            }
            TAILS_ROLE => {
                let files = TAILS.into_iter().filter(|file| may(*file)).collect();
                Load::Tails(Tails { files, quiet: QUIET.to_vec(), log: own.is_none().then_some(LOG) })
            }
            IMAGES_ROLE => Load::Images { apart: own.is_some() },
            PLAIN_ROLE => Load::Plain { apart: own.is_some() },
            _ if own.is_some() => Load::Idle,
            _ => {
                let workers = ROLES * u8::try_from(self.nodes.len()).unwrap_or(1);
                Load::Guards(Guards { guarded: GUARDED.to_vec(), workers })
            }
        }
    }

    /// Says which worker changes what, in this round.
    fn deal(&mut self, apart: bool) -> Result<Vec<Vec<Claim>>> {
        let nodes = self.nodes.len();
        let mut claims = vec![Vec::new(); nodes * usize::from(ROLES)];
        let tails = |node: usize| node * usize::from(ROLES) + usize::from(TAILS_ROLE);
        let turn = self.rng.index(nodes);
        for (number, (file, size)) in BLOCKS.into_iter().enumerate() {
            let mut start = 0;
            while start < size {
                let end = (start + 1 + self.rng.below(REGION_CELLS_MAX)).min(size);
                let node = if apart { (turn + number) % nodes } else { self.rng.index(nodes) };
                claims[node * usize::from(ROLES) + self.rng.index(TAILS_ROLE.into())]
                    .push((file, start..end));
                start = end;
            }
        }
        for file in TAILS {
            let owner = self.rng.index(nodes);
            let other = if apart { owner } else { (owner + 1 + self.rng.index(nodes - 1)) % nodes };
            claims[tails(owner)].push((file, HEAD_CELLS..SIZE_MAX));
            claims[tails(other)].push((file, 0..HEAD_CELLS));
        }
        for file in QUIET {
            claims[tails(self.rng.index(nodes))].push((file, HEAD_CELLS..SIZE_MAX));
        }
        let plain = REWRITTEN
            .map(|(file, size)| (file, 0..size))
            .into_iter()
            .chain(GROWING.map(|file| (file, HEAD_CELLS..SIZE_MAX)));
        for (number, claim) in plain.enumerate() {
            claims[(turn + number) % nodes * usize::from(ROLES) + usize::from(PLAIN_ROLE)].push(claim);
        }
        for (node, images) in images::deal(&mut self.rng, nodes, apart).into_iter().enumerate() {
            claims[node * usize::from(ROLES) + usize::from(IMAGES_ROLE)] = images;
        }
        Ok(claims)
    }

    /// Nobody works, and nothing is wrong: every node has to see the same, and what may be. After `linger` it
    /// is looked at once more, because something may have been on its way.
    ///
    /// # Errors
    /// A fault.
    pub fn settle(&mut self, linger: Duration) -> Result<()> {
        self.shared.set_over(false);
        let mut book = self.shared.book();
        book.excuses.clear();
        if book.oracle.is_losing() {
            // A loss that nobody has heard of is told to who makes the file durable next.
            book.excuses.push(Excuse { nodes: Vec::new(), errors: &[libc::EIO], of: Excused::Sync });
        }
        book.oracle.safe();
        drop(book);
        self.leap()?;
        let first = self.rng.index(self.nodes.len());
        for number in 0..self.nodes.len() {
            let mut judge = self.judge((first + number) % self.nodes.len());
            sync_all(&mut judge)?;
            check_all(&mut judge, number == 0)?;
            judge.leave();
        }
        self.shared.book().excuses.clear();
        if !linger.is_zero() {
            std::thread::sleep(linger);
            let mut judge = self.judge(first);
            check_all(&mut judge, false).context("it had settled before")?;
            judge.leave();
        }
        if let Some(mut sharing) = self.sharing.take() {
            let mut judge = self.judge(first);
            sharing.settle(&mut judge)?;
            judge.leave();
            self.sharing = Some(sharing);
        }
        self.shorten_log()
    }

    /// Makes files longer before anybody else has opened them, with a hole where a dead writer may have left
    /// something.
    fn leap(&mut self) -> Result<()> {
        for file in TAILS.into_iter().chain(QUIET) {
            let (node, leaps) = (self.rng.index(self.nodes.len()), !self.rng.one_in(4));
            let mut judge = self.judge(node);
            let since = judge.now();
            let Ok(Reply::Stat { size, .. }) = judge.call(&Op::Stat { name: file_name(file) })? else {
                bail!("{}: no attributes of file {file}", judge.name());
            };
            let cells = size.div_ceil(CELL_BYTES);
            let mut book = self.shared.book();
            if let Err(wrong) = book.oracle.check_size(file, since, cells) {
                bail!("{}: {wrong}\n{}", judge.name(), book.oracle.recent(Some(file)));
            }
            book.oracle.settle_size(file, cells);
            drop(book);
            if leaps && cells + 1000 <= SIZE_MAX {
                judge.claims = vec![(file, HEAD_CELLS..SIZE_MAX)];
                tails::leap(&mut judge, file, cells)?;
            }
            judge.end()?;
        }
        Ok(())
    }

    fn judge(&self, node: usize) -> Worker<'_> {
        let number = JUDGE + u8::try_from(node).unwrap_or(0);
        Worker::new(number, self.nodes[node], &self.shared, &self.ways, self.seed ^ self.round << 32)
    }

    fn shorten_log(&self) -> Result<()> {
        let mut judge = self.judge(0);
        let name = file_name(LOG);
        if let Ok(Reply::Stat { size, .. }) = judge.call(&Op::Stat { name: name.clone() })?
            && size > LOG_CELLS_MAX / 2 * CELL_BYTES
        {
            let cut = judge.call(&Op::Truncate { name, size: 0 })?;
            ensure!(cut.is_ok(), "cutting the log: {cut:?}");
            if let Some(slot) = judge.slot(LOG, false, false)? {
                ensure!(judge.call(&Op::Sync { slot })?.is_ok(), "the cut log cannot be synced");
            }
            self.shared.book().log = Log::new(LOG);
        }
        judge.leave();
        Ok(())
    }

    /// What was done and seen, for the output of a run.
    #[must_use]
    pub fn summary(&self) -> String {
        let book = self.shared.book();
        let errors: Vec<String> = book
            .errors
            .iter()
            .map(|((node, op, errno), count)| format!("{node} {op} {errno}: {count}"))
            .collect();
        format!(
            "{} operations in {} rounds; excused errors: {}",
            book.answered,
            self.round,
            errors.join(", ")
        )
    }
}

fn run(mut worker: Worker<'_>, mut load: Load) -> Result<()> {
    while !worker.shared.is_over() {
        match &mut load {
            Load::Blocks(load) => load.step(&mut worker)?,
            Load::Tails(load) => load.step(&mut worker)?,
            Load::Guards(load) => load.step(&mut worker)?,
            Load::Images { apart } => images::step(&mut worker, *apart)?,
            Load::Plain { apart } => plain::step(&mut worker, *apart)?,
            Load::Idle => std::thread::sleep(Duration::from_millis(100)),
        }
    }
    worker.end()
}

fn share(mut worker: Worker<'_>, sharing: &mut Sharing<'_>) -> Result<()> {
    let files: Vec<u32> =
        BLOCKS.iter().map(|(file, _)| *file).chain(TAILS).chain(GROWING).chain(IMAGES).collect();
    while !worker.shared.is_over() {
        sharing.step(&mut worker, &files)?;
    }
    worker.end()
}

/// Makes everything durable. Each try hears of the earlier loss of one file, if that is excused.
fn sync_all(judge: &mut Worker<'_>) -> Result<()> {
    for _ in 0..SYNC_TRIES {
        if judge.call(&Op::SyncDir)?.is_ok() {
            return Ok(());
        }
    }
    bail!("{}: after {SYNC_TRIES} tries not everything is durable", judge.name())
}

/// Reads everything and compares. The first one to do so after a round says how it is; the others have to see
/// the same.
fn check_all(judge: &mut Worker<'_>, first: bool) -> Result<()> {
    let files = BLOCKS
        .iter()
        .chain(&REWRITTEN)
        .map(|(file, _)| *file)
        .chain(TAILS)
        .chain(QUIET)
        .chain(GROWING)
        .chain(GUARDED)
        .chain(IMAGES);
    for file in files {
        let reply = whole(judge, file)?;
        let mut book = judge.shared.book();
        let since = book.oracle.tick();
        if let Err(wrong) = book.oracle.check(file, since, (0, ALL_CELLS), (reply.0, &reply.1)) {
            bail!("{}, when all had ended: {wrong}\n{}", judge.name(), book.oracle.recent(Some(file)));
        }
        book.oracle.settle(file, reply.0 / CELL_BYTES, &reply.1);
        if first {
            let now = book.oracle.tick();
            book.oracle.synced(&[(file, 0..u64::MAX)], now);
        }
    }
    let (_, runs) = whole(judge, LOG)?;
    let mut book = judge.shared.book();
    let (now, lost_until) = (book.oracle.tick(), book.oracle.lost_until());
    if let Err(wrong) = book.log.settle(&runs, lost_until, now) {
        bail!("{}: {wrong}\n{}", judge.name(), book.oracle.recent(Some(LOG)));
    }
    let places = book.oracle.places();
    drop(book);
    for place in places {
        guards::check(judge, &place)?;
        if let Some(value) = guards::value(judge, &place)? {
            judge.shared.book().oracle.settle_place(&place, value);
        }
    }
    Ok(())
}

fn whole(judge: &mut Worker<'_>, file: u32) -> Result<(u64, Vec<crate::cells::Run>)> {
    let slot = judge.slot(file, false, false)?.with_context(|| format!("file {file} cannot be opened"))?;
    let cells = if IMAGES.contains(&file) { images::HEAD_CELLS } else { ALL_CELLS };
    match judge.call(&Op::ReadCells { slot, by: By::Call, at: 0, cells })? {
        Ok(Reply::Cells { bytes, runs }) => Ok((bytes, runs)),
        other => bail!("{}: reading file {file}: {other:?}", judge.name()),
    }
}
