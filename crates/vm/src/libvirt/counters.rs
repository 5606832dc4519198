//! The disk counters of all libvirt guests of this process, from one call of virsh. Starting virsh costs more than fifty queries.
//!
//! It uses `domblkstat`, because `domstats` also makes QEMU access each image.

use crate::guest_stats::DiskStats;
use csv_resource_api::api::Failure;
use parking_lot::Mutex;
use roxmltree::{Document, Node};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The history samples all guests within this time.
const SHARED_FOR: Duration = Duration::from_secs(5);
/// A guest that has not been sampled for this long is left out.
const WANTED_FOR: Duration = Duration::from_secs(25);

/// The counters by their names, for each guest's UUID and disk.
type Counters = BTreeMap<(String, String), BTreeMap<String, u64>>;

#[derive(Debug)]
struct Shared {
    /// The disks of each guest, and when it was last sampled.
    wanted: BTreeMap<String, (Vec<String>, Instant)>,
    /// A failure is shared too, so that a libvirt that hangs delays the guests only once.
    last: Option<(Result<Counters, Failure>, Instant)>,
}

/// The counters of a guest's disks, and their age. It fails for a guest or disk that the current result does not cover yet.
pub(super) fn of_disks(
    uuid: &str,
    definition: &Document<'_>,
    run: impl FnOnce(&str) -> Result<String, Failure>,
) -> Result<(Vec<DiskStats>, Duration), Failure> {
    static SHARED: Mutex<Shared> = Mutex::new(Shared { wanted: BTreeMap::new(), last: None });
    SHARED.lock().read(uuid, targets(definition), Instant::now(), run)
}

/// Those of the drives that have a medium.
fn targets(definition: &Document<'_>) -> Vec<String> {
    let target = |disk: Node<'_, '_>| {
        let child = |tag: &str| disk.children().find(|child| child.has_tag_name(tag));
        child("source")?.attributes().find(|attribute| attribute.name() != "index")?;
        Some(child("target")?.attribute("dev")?.to_owned())
    };
    let is_disk = |node: &Node<'_, '_>| {
        node.has_tag_name("disk") && node.parent().is_some_and(|of| of.has_tag_name("devices"))
    };
    definition
        .descendants()
        .filter(is_disk)
        .filter_map(target)
        .filter(|name| name.chars().all(|c| c.is_ascii_alphanumeric()))
        .collect()
}

impl Shared {
    fn read(
        &mut self,
        uuid: &str,
        disks: Vec<String>,
        now: Instant,
        run: impl FnOnce(&str) -> Result<String, Failure>,
    ) -> Result<(Vec<DiskStats>, Duration), Failure> {
        let Shared { wanted, last } = self;
        wanted.insert(uuid.to_owned(), (disks.clone(), now));
        wanted.retain(|_, (_, at)| now.saturating_duration_since(*at) < WANTED_FOR);
        last.take_if(|(_, at)| now.saturating_duration_since(*at) >= SHARED_FOR);
        let (counters, at) = last.get_or_insert_with(|| {
            let queries = wanted.iter().flat_map(|(uuid, (disks, _))| {
                disks.iter().map(move |disk| format!("echo @ {uuid}; domblkstat {uuid} {disk}; "))
            });
            // virsh continues after an error, and reports only that of its last command.
            (run(&(String::from_iter(queries) + "echo")).map(|output| parse(&output)), now)
        });
        let counters = counters.as_ref().map_err(Failure::clone)?;
        let disk = |name: String| {
            let own = counters.get(&(uuid.to_owned(), name.clone()))?;
            let number = |key: &str| own.get(key).copied().unwrap_or_default();
            Some(DiskStats {
                name,
                reads: number("rd_req"),
                writes: number("wr_req"),
                read_bytes: number("rd_bytes"),
                written_bytes: number("wr_bytes"),
                read_time_ns: number("rd_total_times"),
                write_time_ns: number("wr_total_times"),
                ..DiskStats::default()
            })
        };
        let found = disks.into_iter().map(disk).collect::<Option<_>>();
        Ok((
            found.ok_or_else(|| Failure::new("libvirt has not returned the guest's counters yet"))?,
            now.saturating_duration_since(*at),
        ))
    }
}

fn parse(output: &str) -> Counters {
    let (mut counters, mut uuid) = (Counters::new(), "");
    for line in output.lines() {
        match Vec::from_iter(line.split_whitespace())[..] {
            ["@", next] => uuid = next,
            [disk, name, value] => {
                let own = counters.entry((uuid.to_owned(), disk.to_owned())).or_default();
                own.extend(value.parse().ok().map(|value| (name.to_owned(), value)));
            }
            _ => {}
        }
    }
    counters
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_call_serves_all_guests() {
        let (mut shared, start, mut scripts) =
            (Shared { wanted: BTreeMap::new(), last: None }, Instant::now(), Vec::new());
        let mut writes = |uuid, seconds| {
            let run = |script: &str| {
                scripts.push(script.to_owned());
                Ok(format!(
                    "@ a\nvda wr_req 1\n\n{}",
                    if script.contains(" b ") { "@ b\nvda wr_req 2\n" } else { "" }
                ))
            };
            shared
                .read(uuid, vec!["vda".into()], start + Duration::from_secs(seconds), run)
                .ok()
                .map(|(disks, _)| disks[0].writes)
        };
        let found = [("a", 0), ("b", 0), ("a", 10), ("b", 10), ("a", 40)].map(|(uuid, at)| writes(uuid, at));
        assert_eq!(found, [Some(1), None, Some(1), Some(2), Some(1)]);
        assert_eq!((scripts.len(), scripts[2].as_str()), (3, "echo @ a; domblkstat a vda; echo"));
    }

    #[test]
    fn an_empty_drive_is_not_queried() {
        let xml = "<devices><disk><source file='/a'/><target dev='vda'/></disk><disk><source index='2'/><target dev='sda'/></disk></devices>";
        assert_eq!(targets(&Document::parse(xml).unwrap()), ["vda"]);
    }
}
