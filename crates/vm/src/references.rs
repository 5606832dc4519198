//! What a VM refers to besides the files that its copies hold: bridges, VLANs and read-only disks. Another site has them under other names.

use crate::libvirt::xml::escaped;
use crate::qemu;
use crate::vm_copy::edited;
use roxmltree::{Attribute, Document, Node};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

type Properties = BTreeMap<String, String>;
/// By the property of a built-in VM's card, or the MAC address of a libvirt guest's.
pub type Bridges = BTreeMap<String, String>;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct References {
    /// For a libvirt guest, also the names of libvirt's networks.
    pub bridges: Bridges,
    /// By the same keys. The tags of a libvirt guest's card are numbered.
    pub vlans: Bridges,
    pub read_only_disks: Vec<String>,
}

/// How the network cards of a copy are connected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Network {
    /// These cards get other bridges.
    Mapped(Bridges),
    /// It has no cards.
    Removed,
    /// All cards are on this bridge, untagged, and keep the MAC addresses that the guest knows them by.
    Test(String),
}

impl Default for Network {
    fn default() -> Network {
        Network::Mapped(Bridges::new())
    }
}

fn child<'a, 'input>(node: Node<'a, 'input>, tag: &str) -> Option<Node<'a, 'input>> {
    node.children().find(|child| child.has_tag_name(tag))
}

fn devices<'a, 'input>(document: &'a Document<'input>, tag: &str) -> Vec<Node<'a, 'input>> {
    let all = child(document.root_element(), "devices").into_iter().flat_map(|devices| devices.children());
    all.filter(|device| device.has_tag_name(tag)).collect()
}

fn mac<'a>(card: Node<'a, '_>) -> Option<&'a str> {
    child(card, "mac")?.attribute("address")
}

/// A card's MAC address, and the attribute that names what it is connected to.
fn connection<'a, 'input>(card: Node<'a, 'input>) -> Option<(&'a str, Attribute<'a, 'input>)> {
    let source = child(card, "source")?;
    Some((mac(card)?, source.attribute_node("network").or(source.attribute_node("bridge"))?))
}

/// The attribute with each VLAN tag of a libvirt guest, by its key in [`References::vlans`].
fn tags<'a, 'input>(document: &'a Document<'input>) -> Vec<(String, Attribute<'a, 'input>)> {
    let of_card = |card: Node<'a, 'input>| {
        let ids = child(card, "vlan")
            .into_iter()
            .flat_map(|vlan| vlan.children())
            .filter_map(|tag| tag.attribute_node("id"));
        ids.enumerate().filter_map(move |(number, id)| Some((format!("{}#{number}", mac(card)?), id)))
    };
    devices(document, "interface").into_iter().flat_map(of_card).collect()
}

/// Puts these cards of a built-in VM into other VLANs.
pub fn retag(properties: &mut Properties, vlans: &Bridges) {
    qemu::with_option(properties, "vlan", vlans);
}

/// As [`retag`], for a libvirt guest.
#[must_use]
pub fn retagged(definition: &str, vlans: &Bridges) -> String {
    let Ok(document) = Document::parse(definition) else { return definition.to_owned() };
    let edits = tags(&document)
        .into_iter()
        .filter_map(|(key, id)| Some((id.range_value(), vlans.get(&key)?.clone())));
    edited(definition, edits.collect())
}

impl References {
    /// Those of a built-in VM.
    #[must_use]
    pub fn of_properties(properties: &Properties) -> References {
        let read_only_disks =
            qemu::read_only_disks(properties).iter().map(|path| path.display().to_string()).collect();
        References { bridges: qemu::bridges(properties), vlans: qemu::vlans(properties), read_only_disks }
    }

    /// Those of a libvirt guest.
    #[must_use]
    pub fn of_definition(text: &str) -> References {
        let Ok(document) = Document::parse(text) else { return References::default() };
        let cards = devices(&document, "interface").into_iter().filter_map(connection);
        let is_read_only = |disk: &Node<'_, '_>| {
            child(*disk, "readonly").is_some() || disk.attribute("device") == Some("cdrom")
        };
        let disks = devices(&document, "disk").into_iter().filter(is_read_only);
        References {
            bridges: cards.map(|(mac, source)| (mac.to_owned(), source.value().to_owned())).collect(),
            vlans: tags(&document).into_iter().map(|(key, id)| (key, id.value().to_owned())).collect(),
            read_only_disks: disks
                .filter_map(|disk| Some(child(disk, "source")?.attribute("file")?.to_owned()))
                .collect(),
        }
    }
}

impl Network {
    /// Edits the properties of a built-in VM. `macs` has the addresses of the original's cards.
    pub fn apply(&self, properties: &mut Properties, macs: &[String]) {
        match self {
            Network::Mapped(bridges) => qemu::with_option(properties, "bridge", bridges),
            Network::Removed => qemu::without_network(properties),
            Network::Test(bridge) => qemu::on_bridge(properties, bridge, macs),
        }
    }

    /// Edits the definition `copy`, which has the cards of `original` in the same order.
    #[must_use]
    pub fn applied(&self, copy: &str, original: &str) -> String {
        let (Ok(document), Ok(before)) = (Document::parse(copy), Document::parse(original)) else {
            return copy.to_owned();
        };
        let cards = devices(&document, "interface").into_iter().zip(devices(&before, "interface"));
        let bridge = match self {
            Network::Mapped(bridges) => {
                let edit =
                    |(card, old)| Some((connection(card)?.1.range_value(), bridges.get(mac(old)?)?.clone()));
                return edited(copy, cards.filter_map(edit).collect());
            }
            Network::Removed => None,
            Network::Test(bridge) => Some(escaped(bridge)),
        };
        let mut text = copy.to_owned();
        for (card, old) in cards.rev() {
            let kept = ["mac", "model", "address"].into_iter().filter_map(|tag| child(old, tag));
            let kept = String::from_iter(kept.map(|node| &original[node.range()]));
            let new = bridge.as_ref().map(|bridge| {
                format!("<interface type='bridge'><source bridge='{bridge}'/>{kept}</interface>")
            });
            text.replace_range(card.range(), &new.unwrap_or_default());
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_resource_api::testbed::properties;

    #[test]
    fn a_built_in_vm_is_connected_to_other_bridges() {
        let original = properties(&[
            ("disk", "/a"),
            ("disk1", "/c.iso,readonly=on"),
            ("nic", "tap,bridge=br0,vlan=7"),
            ("nic1", "user"),
        ]);
        let found = References::of_properties(&original);
        assert_eq!(
            (found.bridges, found.read_only_disks),
            (properties(&[("nic", "br0")]), vec!["/c.iso".to_owned()])
        );
        let cards = |network: Network| {
            let mut copy = original.clone();
            network.apply(&mut copy, &["m".to_owned(), "n".to_owned()]);
            Vec::from_iter(copy.into_values().skip(2))
        };
        assert_eq!(cards(Network::Mapped(properties(&[("nic", "dr0")]))), ["tap,bridge=dr0,vlan=7", "user"]);
        assert_eq!(
            cards(Network::Test("t".into())),
            ["tap,bridge=t,mac=m,model=virtio", "tap,bridge=t,mac=n,model=virtio"]
        );
        assert!(cards(Network::Removed).is_empty());
    }

    #[test]
    fn vlans_are_replaced_card_by_card() {
        let mut vm =
            properties(&[("disk", "/a"), ("nic", "tap,vlan=7,bridge=br0"), ("nic1", "tap,bridge=br0")]);
        assert_eq!(References::of_properties(&vm).vlans, properties(&[("nic", "7")]));
        retag(&mut vm, &properties(&[("nic", "107")]));
        assert_eq!(vm["nic"], "tap,vlan=107,bridge=br0");
        let domain = |id| {
            format!(
                "<domain><devices><interface><mac address='m'/><vlan><tag id='1'/> <tag id='{id}'/></vlan></interface></devices></domain>"
            )
        };
        assert_eq!(References::of_definition(&domain(2)).vlans, properties(&[("m#0", "1"), ("m#1", "2")]));
        assert_eq!(retagged(&domain(2), &properties(&[("m#1", "9")])), domain(9));
    }

    #[test]
    fn a_libvirt_guest_is_connected_to_other_bridges() {
        let domain = |devices: &str| {
            format!(
                "<domain><devices>{devices}<disk device='cdrom'><source file='/c.iso'/></disk></devices></domain>"
            )
        };
        let card = |mac, source| {
            domain(&format!("<interface><mac address='{mac}'/><source {source}/><vlan/></interface>"))
        };
        let (original, clone) = (card("m", "network='lan'"), card("new", "network='lan'"));
        let found = References::of_definition(&original);
        assert_eq!(
            (found.bridges, found.read_only_disks),
            (properties(&[("m", "lan")]), vec!["/c.iso".to_owned()])
        );
        assert_eq!(
            Network::Mapped(properties(&[("m", "a&b")])).applied(&original, &original),
            card("m", "network='a&amp;b'")
        );
        assert_eq!(Network::Removed.applied(&clone, &original), domain(""));
        let test = domain("<interface type='bridge'><source bridge='t'/><mac address='m'/></interface>");
        assert_eq!(Network::Test("t".into()).applied(&clone, &original), test);
    }
}
