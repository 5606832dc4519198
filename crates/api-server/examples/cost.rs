//! What an open console and `/metrics` cost csvd in a cluster of 64 nodes, 8 volumes and 1,000 virtual machines. The API is the real one;
//! the cluster is a database that changes each second. Run it with `cargo run --release --example cost`.

use csv_api_client::rest::Client;
use csv_api_server::simulated::{Bed, Simulated};
use rustix::time::{ClockId, clock_gettime};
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

/// The processor time of all threads but this one, which is the client.
fn server_time() -> anyhow::Result<Duration> {
    let own = clock_gettime(ClockId::ThreadCPUTime);
    Ok((clock_gettime(ClockId::ProcessCPUTime) - own).try_into()?)
}

fn main() -> anyhow::Result<()> {
    let (dir, mut bed) = (tempfile::tempdir()?, Bed::nodes(NODES));
    (1..=VOLUMES).for_each(|number| bed.volume(&format!("Volume{number}"), number));
    (0..MACHINES).for_each(|number| bed.machine(&format!("vm{number}"), 1 + number % NODES));
    let node = Simulated::start(dir.path(), bed, |_| None)?;
    std::thread::spawn(move || {
        loop {
            std::thread::sleep(Duration::from_secs(1));
            node.change(|_| ());
        }
    });
    let get = |path| Client::local(dir.path()).text("GET", path, "");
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
