//! What an open console and `/metrics` cost csvd in a cluster of 64 nodes, 8 volumes and 1,000 virtual machines. The API is the real one;
//! the cluster is a database that changes each second. Run it with `cargo run --release --example cost`.

use csv_admin::model::Problem;
use csv_admin::request::ClusterRequest;
use csv_admin::rest;
use csv_admin::status::ClusterStatus;
use csv_admin::testbed::{Bed, row};
use csv_api::{Backend, Result};
use csv_cluster::db::ClusterDb;
use csv_cluster::groups::manager::GroupView;
use csv_types::admin::{Answer, Request};
use csv_types::config::{LocalConfig, NodeFile};
use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

const NODES: u32 = 64;
const VOLUMES: u32 = 8;
const MACHINES: u32 = 1000;
const TICK: Duration = Duration::from_millis(500);
const TICKS: u32 = 16;
/// What the console's pages ask for, and after how many ticks again.
const PAGES: [(&str, &[(&str, u32)]); 3] = [
    ("overview", &[("/v1/cluster", 1), ("/v1/volumes", 1), ("/v1/events?limit=5", 4)]),
    ("nodes", &[("/v1/cluster", 4), ("/v1/nodes", 4)]),
    ("virtual machines", &[("/v1/cluster", 4), ("/v1/vms", 4)]),
];

struct Simulated {
    config: LocalConfig,
    bed: Bed,
    copy: Mutex<(Instant, Arc<ClusterDb>)>,
}

impl Backend for Simulated {
    fn config(&self) -> &LocalConfig {
        &self.config
    }

    fn config_path(&self) -> &Path {
        Path::new("")
    }

    fn db(&self) -> Result<Arc<ClusterDb>> {
        let mut copy = self.copy.lock();
        if copy.0.elapsed() >= Duration::from_secs(1) {
            *copy = (Instant::now(), Arc::new(self.bed.db.clone()));
        }
        Ok(copy.1.clone())
    }

    fn property(&self, _key: &str) -> Option<String> {
        None
    }

    fn status(&self) -> Result<ClusterStatus> {
        Ok(self.bed.status())
    }

    fn view(&self) -> Result<GroupView> {
        Ok(self.bed.view())
    }

    fn cluster(&self, request: ClusterRequest) -> Result<serde_json::Value> {
        Err(Problem::internal(format!("{request:?} is not simulated")))
    }

    /// The rows are written and read as JSON, as between csvfs and csvd.
    fn volume(&self, request: &Request) -> Result<Answer> {
        let Request::State { volume: Some(volume) } = request else { return Ok(Answer::Ok) };
        let mut rows: Vec<_> = (1..=NODES).map(|node| row(node, volume)).collect();
        rows.iter_mut().for_each(|row| row.load.at_ms = 1);
        serde_json::to_string(&Answer::State { rows })
            .and_then(|line| serde_json::from_str(&line))
            .map_err(Problem::internal)
    }

    fn event(&self, _kind: &str, _text: String) {}
}

/// The processor time of all threads but this one, which is the client.
fn server_time() -> anyhow::Result<Duration> {
    let own = clock_gettime(ClockId::ThreadCPUTime);
    Ok((clock_gettime(ClockId::ProcessCPUTime) - own).try_into()?)
}

fn main() -> anyhow::Result<()> {
    let (dir, mut bed) = (tempfile::tempdir()?, Bed::nodes(NODES));
    (1..=VOLUMES).for_each(|number| bed.volume(&format!("Volume{number}"), number));
    (0..MACHINES).for_each(|number| bed.machine(&format!("vm{number}"), 1 + number % NODES));
    let config =
        NodeFile::parse(format!("[local]\nnode = 'n1'\nrun_dir = '{}'", dir.path().display()))?.local;
    csv_api::start(Arc::new(Simulated {
        config,
        copy: (Instant::now(), Arc::new(bed.db.clone())).into(),
        bed,
    }))?;
    let get = |path| rest::text(&dir.path().join(rest::SOCKET), "GET", path, "").map(|reply| reply.body);
    for (page, paths) in PAGES {
        let (begun, before) = (Instant::now(), server_time()?);
        for tick in 0..TICKS {
            paths
                .iter()
                .filter(|(_, every)| tick % every == 0)
                .try_for_each(|(path, _)| get(path).map(drop))?;
            std::thread::sleep(TICK);
        }
        println!(
            "{page}: {:.1} % of a core",
            100.0 * (server_time()? - before).div_duration_f64(begun.elapsed())
        );
    }
    let scrape = |_| {
        std::thread::sleep(2 * TICK);
        let begun = Instant::now();
        get("/metrics").map(|text| (begun.elapsed(), text.len()))
    };
    let mut scrapes = (0..7).map(scrape).collect::<anyhow::Result<Vec<_>>>()?;
    scrapes.sort();
    println!("/metrics: median {:.1?}, longest {:.1?}, {} bytes", scrapes[3].0, scrapes[6].0, scrapes[3].1);
    Ok(())
}
