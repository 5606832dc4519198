//! The verb `stats` of a libvirt guest.

use super::domain::{Domain, Phase};
use crate::guest_stats::{self, Bindings, DiskStats, Interface, QUERY_LIMIT};
use csv_resource_api::api::Failure;
use roxmltree::{Document, Node};
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Instant;

type Fields<'a> = BTreeMap<&'a str, &'a str>;

pub(super) fn collect(domain: &Domain, is_brief: bool) -> Result<Value, Failure> {
    let here = domain.here.as_ref().filter(|here| here.phase == Phase::Running);
    let (here, qemu) = here
        .and_then(|here| Some((here, here.qemu?)))
        .ok_or_else(|| Failure::new("the guest does not run on this node now"))?;
    let (uuid, query) = (here.uuid.as_str(), |args: &[&str]| domain.virsh.order(args, QUERY_LIMIT));
    let xml = if is_brief { domain.virsh.status_file(&here.domain)? } else { query(&["dumpxml", uuid])? };
    let definition = Document::parse(&xml).map_err(|error| {
        Failure::new(format!("libvirt's definition of the guest is invalid XML: {error}"))
    })?;
    if is_brief {
        let (disks, age) = super::counters::of_disks(uuid, &definition, |script| query(&[script]))?;
        let is_paused = definition.root_element().attribute("state") == Some("paused");
        return guest_stats::reply(
            qemu.pid,
            &disks,
            &interfaces(&definition, guest_stats::traffic),
            is_paused,
            age,
        );
    }
    let reported = (has_agent(&definition) && !domain.agent.may_be_frozen())
        .then(|| query(&["domifaddr", uuid, "--full", "--source", "agent"]));
    let reported = reported.and_then(Result::ok).unwrap_or_default();
    let counters = query(&["domstats", "--state", "--block", "--interface", uuid])?;
    let (own, read_at) = (fields(&counters), Instant::now());
    let mut interfaces = interfaces(&definition, |device| traffic(&own, device));
    guest_stats::resolve(&domain.context, &mut interfaces, &bindings(&reported));
    // VIR_DOMAIN_PAUSED
    let is_paused = own.get("state.state") == Some(&"3");
    guest_stats::reply(qemu.pid, &disks(&own), &interfaces, is_paused, read_at.elapsed())
}

fn fields(domstats: &str) -> Fields<'_> {
    domstats.lines().filter_map(|line| line.trim().split_once('=')).collect()
}

fn traffic(fields: &Fields<'_>, device: &str) -> [Option<u64>; 2] {
    let named = fields.iter().filter(|(key, name)| key.starts_with("net.") && **name == device);
    let prefix = named.filter_map(|(key, _)| key.strip_suffix(".name")).next();
    ["rx", "tx"].map(|direction| fields.get(format!("{}.{direction}.bytes", prefix?).as_str())?.parse().ok())
}

fn interfaces(definition: &Document<'_>, traffic: impl Fn(&str) -> [Option<u64>; 2]) -> Vec<Interface> {
    let interface = |node: Node<'_, '_>| {
        let child = |tag: &str| node.children().find(|child| child.has_tag_name(tag));
        let name = child("target").and_then(|target| target.attribute("dev")).or(node.attribute("type"))?;
        Some(Interface::new(name, child("mac")?.attribute("address")?).counted(traffic(name)))
    };
    definition.descendants().filter(|node| node.has_tag_name("interface")).filter_map(interface).collect()
}

fn has_agent(definition: &Document<'_>) -> bool {
    definition.descendants().any(|node| {
        node.attribute("name") == Some("org.qemu.guest_agent.0")
            && node.attribute("state") == Some("connected")
    })
}

/// Reads the rows `NAME MAC PROTOCOL ADDRESS/PREFIX` from the right, because names may contain spaces.
fn bindings(table: &str) -> Bindings {
    let binding = |line: &str| {
        let mut words = line.split_whitespace().rev();
        let address = words.next()?.split(['/', '%']).next()?.parse().ok()?;
        Some((words.nth(1)?.to_owned(), address))
    };
    table.lines().filter_map(binding).collect()
}

fn disks(fields: &Fields<'_>) -> Vec<DiskStats> {
    let disk = |index: usize| {
        let text = |key: &str| fields.get(format!("block.{index}.{key}").as_str()).copied();
        let number = |key: &str| text(key).and_then(|value| value.parse::<u64>().ok()).unwrap_or_default();
        Some(DiskStats {
            name: text("name")?.to_owned(),
            path: text("path").unwrap_or_default().to_owned(),
            size_bytes: number("capacity"),
            reads: number("rd.reqs"),
            writes: number("wr.reqs"),
            read_bytes: number("rd.bytes"),
            written_bytes: number("wr.bytes"),
            read_time_ns: number("rd.times"),
            write_time_ns: number("wr.times"),
        })
    };
    (0..fields.len()).map_while(disk).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn disks_include_an_empty_drive() {
        let found = disks(&fields(
            "Domain: 'web1'\n  block.count=2\n  block.0.name=vda\n  block.0.path=/v/a=b.img\n  \
             block.0.wr.reqs=3\n  block.0.capacity=4096\n  block.1.name=sda\n",
        ));
        let found: Vec<_> = found.iter().map(|of| (of.path.as_str(), of.size_bytes, of.writes)).collect();
        assert_eq!(found, [("/v/a=b.img", 4096, 3), ("", 0, 0)]);
    }

    #[test]
    fn interfaces_and_the_agent_come_from_the_live_definition() {
        let xml = "<devices><interface type='bridge'><mac address='m'/><target dev='vnet0'/></interface>\
                   <channel><target name='org.qemu.guest_agent.0' state='disconnected'/></channel></devices>";
        let definition = Document::parse(xml).unwrap();
        let counters = fields(
            "net.0.name=vnet1\nnet.0.rx.bytes=9\nnet.1.name=vnet0\nnet.1.rx.bytes=1\nnet.1.tx.bytes=2",
        );
        let expected =
            json!([{ "name": "vnet0", "mac": "m", "addresses": [], "received_bytes": 1, "sent_bytes": 2 }]);
        assert_eq!(json!(interfaces(&definition, |device| traffic(&counters, device))), expected);
        assert!(!has_agent(&definition));
        assert!(has_agent(&Document::parse(&xml.replace("disconnected", "connected")).unwrap()));
    }

    #[test]
    fn addresses_of_a_windows_guest_are_read() {
        let table = " Name  MAC address  Protocol  Address\n-----\n Ethernet 2  m  ipv6  fe80::1%4/64\n \
                     Ethernet 2  m  ipv4  192.0.2.5/24\n eth1  n  N/A  N/A\n";
        assert_eq!(json!(bindings(table)), json!([["m", "fe80::1"], ["m", "192.0.2.5"]]));
    }
}
