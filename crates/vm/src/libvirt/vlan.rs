//! The VLAN tags of a libvirt guest. libvirt does not check that a Linux bridge applies them.

use super::definition::child;
use super::domain::Domain;
use super::xml::{self, attribute};
use crate::bridge;
use crate::devices::Change;
use csv_resource_api::api::Failure;
use roxmltree::Node;

/// What a network card is connected to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Link {
    Bridge(String),
    /// A network of libvirt, which each node defines for itself.
    Network(String),
}

/// The links of the cards with a tag, in a domain or in one `<interface>`.
pub(super) fn tagged_links(text: &str) -> Result<Vec<Link>, String> {
    let document = xml::parse(text)?;
    let is_tagged = |node: &Node<'_, '_>| node.has_tag_name("interface") && child(*node, "vlan").is_some();
    let link = |card: Node<'_, '_>| {
        let source = |name| attribute(card, "source", name).map(str::to_owned);
        source("bridge").map(Link::Bridge).or_else(|| source("network").map(Link::Network))
    };
    Ok(document.descendants().filter(is_tagged).filter_map(link).collect())
}

/// The running guest's `<interface>` for the card `nic` of the stored definition, with its new tag. Cards are named by their
/// position, which a pending edit can have changed, so the MAC address identifies them.
fn retagged(stored: &str, live: &str, nic: &str, vlan: u16) -> Result<Option<String>, String> {
    let mac = |text: &str, nic: &str| {
        let element = xml::interface(text, nic).ok()?;
        attribute(xml::parse(&element).ok()?.root_element(), "mac", "address").map(str::to_lowercase)
    };
    let Some(wanted) = mac(stored, nic) else { return Ok(None) };
    let mut cards = xml::devices(live)?.nics.into_iter().map(|card| card.name);
    let Some(nic) = cards.find(|card| mac(live, card).as_ref() == Some(&wanted)) else { return Ok(None) };
    let change = Change::Nic { nic: nic.clone(), vlan: Some(vlan), model: None };
    xml::interface(&xml::changed(live, &change)?, &nic).map(Some)
}

impl Domain {
    /// Fails if a bridge of this node would ignore a tag.
    pub(super) fn check_links(&self, links: &[Link]) -> Result<(), Failure> {
        links.iter().try_for_each(|link| match link {
            Link::Bridge(name) => bridge::check_vlan_filtering(name),
            Link::Network(name) => {
                let network = self.virsh.ask(&["net-dumpxml", "--network", name])?;
                let network = xml::parse(&network).map_err(Failure::Failed)?;
                attribute(network.root_element(), "bridge", "name")
                    .map_or(Ok(()), bridge::check_vlan_filtering)
            }
        })
    }

    /// Returns false if the running guest does not have that card.
    pub(super) fn set_live_tag(&self, stored: &str, nic: &str, vlan: u16) -> Result<bool, Failure> {
        let Some(element) = retagged(stored, &self.live_xml()?, nic, vlan).map_err(Failure::Config)? else {
            return Ok(false);
        };
        self.check_links(&tagged_links(&element).map_err(Failure::Config)?)?;
        self.command_with("update-device", &element).map(|()| true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: &str =
        "<interface type='bridge'><mac address='52:54:00:00:00:0a'/><source bridge='br0'/></interface>";
    const SECOND: &str =
        "<interface type='network'><mac address='52:54:00:00:00:0b'/><source network='lan'/></interface>";

    fn domain(cards: &[&str]) -> String {
        format!("<domain><devices>{}</devices></domain>", cards.concat())
    }

    #[test]
    fn a_tag_reaches_the_same_card_after_an_edit() {
        let links = |stored: &[&str], live: &[&str], vlan| {
            let element = retagged(&domain(stored), &domain(live), "nic", vlan).unwrap();
            element.map(|element| tagged_links(&element).unwrap())
        };
        let both = [FIRST, SECOND];
        assert_eq!(links(&both, &both, 20), Some(vec![Link::Bridge("br0".into())]));
        assert_eq!(links(&both, &both, 0), Some(Vec::new()));
        assert_eq!(links(&[SECOND], &both, 20), Some(vec![Link::Network("lan".into())]));
        assert_eq!(links(&[SECOND], &[FIRST], 20), None);
    }

    #[test]
    fn a_card_that_cannot_carry_a_tag_refuses_it() {
        let stored = domain(&["<interface type='user'/>"]);
        let tag =
            |vlan| xml::changed(&stored, &Change::Nic { nic: "nic".into(), vlan: Some(vlan), model: None });
        assert!(tag(20).unwrap_err().contains("cannot have a VLAN tag"));
        assert!(tag(0).is_ok());
    }
}
