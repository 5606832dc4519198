//! The verb `stats` of a built-in VM.

use super::addresses::{Addresses, Kind};

use super::config::Config;
use super::drives::Drives;
use super::machine::Machine;
use super::running::Running;
use crate::guest_stats::{self, Bindings, DiskStats, Interface, QUERY_LIMIT};
use csv_resource_api::api::Failure;
use serde_json::{Value, json};

pub(super) fn collect(machine: &Machine, running: &Running, is_brief: bool) -> Result<Value, Failure> {
    let mut interfaces = interfaces(machine);
    if !is_brief {
        // An agent that is not known to respond would cost every call its timeout.
        let reported = machine.agent.is_responsive().then(|| machine.agent_socket().interfaces());
        let reported = reported.and_then(Result::ok).unwrap_or_default();
        guest_stats::resolve(&machine.context, &mut interfaces, &bindings(&reported));
    }
    let query = |command: &str| running.ask_within(command, json!({}), QUERY_LIMIT);
    let devices = if let Some(devices) = running.block_devices.get() {
        devices
    } else if is_brief {
        &Value::Null
    } else {
        let devices = query("query-block")?;
        running.block_devices.get_or_init(|| devices)
    };
    let disks = disks(&machine.config, &running.drives, devices, &query("query-blockstats")?);
    let is_paused =
        running.watch.is_paused(|| query("query-status").map(|status| status["running"] == false))?;
    guest_stats::reply(running.process.pid(), &disks, &interfaces, is_paused, std::time::Duration::ZERO)
}

fn interfaces(machine: &Machine) -> Vec<Interface> {
    let config = &machine.config;
    let addresses = Addresses::assign(config, &config.addresses);
    let taps = machine.taps_of(config);
    // A card of the type `user` has no counters.
    let counters = |card: &String| {
        taps.iter().find(|tap| tap.property == *card).map_or([None; 2], |tap| guest_stats::traffic(&tap.name))
    };
    let cards = config.nics.iter().zip(&config.nic_names).enumerate();
    cards
        .map(|(index, (nic, name))| {
            let number = addresses.get(Kind::Mac, name).unwrap_or(index);
            Interface::new(
                name,
                &nic.mac(&machine.context.node().cluster_id, machine.config.identity(&machine.name), number),
            )
            .counted(counters(name))
        })
        .collect()
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// The guest controls this reply, so only valid addresses are taken from it.
fn bindings(reported: &Value) -> Bindings {
    items(reported)
        .flat_map(|interface| {
            items(&interface["ip-addresses"]).filter_map(move |address| {
                let mac = interface["hardware-address"].as_str()?.to_owned();
                Some((mac, address["ip-address"].as_str()?.parse().ok()?))
            })
        })
        .collect()
}

fn disks(config: &Config, drives: &Drives, devices: &Value, counters: &Value) -> Vec<DiskStats> {
    let mut disks = Vec::new();
    for (disk, name) in config.disks.iter().zip(&config.disk_names) {
        let medium = drives.find(name, devices).map(|device| &device["inserted"]);
        let counted = drives.find(name, counters);
        let counter = |key: &str| counted.and_then(|of| of["stats"][key].as_u64()).unwrap_or_default();
        disks.push(DiskStats {
            name: name.clone(),
            path: disk.path.display().to_string(),
            size_bytes: medium.and_then(|of| of["image"]["virtual-size"].as_u64()).unwrap_or_default(),
            reads: counter("rd_operations"),
            writes: counter("wr_operations"),
            read_bytes: counter("rd_bytes"),
            written_bytes: counter("wr_bytes"),
            read_time_ns: counter("rd_total_time_ns"),
            write_time_ns: counter("wr_total_time_ns"),
        });
    }
    disks
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_resource_api::testbed::properties;

    #[test]
    fn disks_are_named_after_their_properties() {
        let config = Config::read(&properties(&[("disk", "/a"), ("disk7", "/b,bus=scsi")])).unwrap();
        let devices =
            json!([{}, { "qdev": "disk1-device", "inserted": { "image": { "virtual-size": 4096 } } }]);
        let counters = json!([
            { "qdev": "/machine/system.flash0", "stats": { "wr_bytes": 1 } },
            { "qdev": "disk1-device", "stats": { "wr_bytes": 512 } },
        ]);
        let found = disks(&config, &Drives::of(&config), &devices, &counters);
        let found: Vec<_> =
            found.iter().map(|of| (of.name.as_str(), of.size_bytes, of.written_bytes)).collect();
        assert_eq!(found, [("disk", 0, 0), ("disk7", 4096, 512)]);
    }

    #[test]
    fn only_valid_addresses_are_taken_from_the_agent() {
        let addresses = json!([{ "ip-address": "192.0.2.5" }, { "ip-address": "\u{1b}[2J" }]);
        let reported = json!([{ "hardware-address": "mac", "ip-addresses": addresses }, { "name": "lo" }, 7]);
        assert_eq!(json!(bindings(&reported)), json!([["mac", "192.0.2.5"]]));
    }
}
