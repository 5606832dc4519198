//! What is registered, and the updates that do it (RFC 2136). Pure but for the random id of each message.
//!
//! The owner of a name is told by a TXT record beside its addresses, `csvfs-owner=<cluster id>`. An update either asks that
//! this record is there exactly so, or that the name is not in use at all; the server checks that and makes the
//! change in one step, so two clusters never fight over a name. A CNAME tolerates no other record, so the owner of an alias is
//! recorded under `_csvfs.ALIAS`.

use hickory_proto::op::{Message, OpCode, Query, UpdateMessage};
use hickory_proto::rr::rdata::{A, AAAA, CNAME, PTR, TXT};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use std::collections::BTreeSet;
use std::net::IpAddr;

/// A name with what it is to say.
#[derive(Debug, Clone)]
pub(super) struct Registration {
    /// Full name.
    pub(super) name: Name,
    /// Its zone.
    pub(super) zone: Name,
    /// Its addresses.
    pub(super) addresses: BTreeSet<IpAddr>,
    /// The name that it is an alias of. It then has no addresses.
    pub(super) target: Option<Name>,
    /// Of each record, in seconds.
    pub(super) ttl: u32,
    /// Text of the owner record.
    pub(super) owner: String,
}

/// On what an update depends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum When {
    /// The name is this cluster's.
    Ours,
    /// Nobody has the name.
    Free,
    /// In any case.
    Always,
}

/// An empty update of a zone.
fn update(zone: &Name) -> Message {
    let mut query = Query::new();
    query.set_name(zone.clone()).set_query_class(DNSClass::IN).set_query_type(RecordType::SOA);
    let mut message = Message::query();
    message.metadata.op_code = OpCode::Update;
    message.metadata.recursion_desired = false;
    message.add_zone(query);
    message
}

/// "Delete this set" as update (RFC 2136 2.5.2); with `ANY` all sets of the name.
fn delete(name: &Name, kind: RecordType) -> Record {
    let mut record = Record::update0(name.clone(), 0, kind);
    record.dns_class = DNSClass::ANY;
    record.into_record_of_rdata()
}

impl Registration {
    /// The owner includes the target, so that two names of one cluster cannot take an alias from each other.
    pub(super) fn alias(&self, name: Name) -> Registration {
        let (target, owner) = (Some(self.name.clone()), format!("{},{}", self.owner, self.name.to_ascii()));
        Registration { name, addresses: BTreeSet::new(), target, owner, ..self.clone() }
    }

    pub(super) fn owner_name(&self) -> Name {
        // The configuration limits the length of an alias.
        let below = self.target.as_ref().and_then(|_| self.name.prepend_label("_csvfs").ok());
        below.unwrap_or_else(|| self.name.clone())
    }

    /// An update that first deletes the name's records. An alias excludes every other record.
    fn clear(&self, when: When) -> Message {
        let mut message = self.begin(when);
        for kind in [RecordType::A, RecordType::AAAA, RecordType::TXT, RecordType::CNAME] {
            message.add_update(delete(&self.name, kind));
        }
        message.add_updates(self.target.as_ref().map(|_| delete(&self.owner_name(), RecordType::TXT)));
        message
    }

    fn owner_record(&self, ttl: u32) -> Record {
        Record::from_rdata(self.owner_name(), ttl, RData::TXT(TXT::new(vec![self.owner.clone()])))
    }

    fn begin(&self, when: When) -> Message {
        let mut message = update(&self.zone);
        match when {
            // "The set exists with this value" (RFC 2136 2.4.2); its TTL has to be 0.
            When::Ours => {
                message.add_pre_requisite(self.owner_record(0));
            }
            // "The name is not in use" (RFC 2136 2.4.5).
            When::Free => {
                let mut record = Record::update0(self.name.clone(), 0, RecordType::ANY);
                record.dns_class = DNSClass::NONE;
                message.add_pre_requisite(record.into_record_of_rdata());
            }
            When::Always => {}
        }
        message
    }

    /// Makes the addresses these and the owner this cluster.
    pub(super) fn register(&self, when: When) -> Message {
        let mut message = self.clear(when);
        if let Some(target) = self.target.clone() {
            message.add_update(Record::from_rdata(self.name.clone(), self.ttl, RData::CNAME(CNAME(target))));
        }
        for addr in &self.addresses {
            let data = match addr {
                IpAddr::V4(addr) => RData::A(A(*addr)),
                IpAddr::V6(addr) => RData::AAAA(AAAA(*addr)),
            };
            message.add_update(Record::from_rdata(self.name.clone(), self.ttl, data));
        }
        message.add_update(self.owner_record(self.ttl));
        message
    }

    /// Takes the addresses and the owner away, if the name is this cluster's.
    pub(super) fn remove(&self) -> Message {
        self.clear(When::Ours)
    }

    /// Makes the address say this name.
    pub(super) fn reverse(&self, zone: &Name, addr: IpAddr) -> Message {
        let mut message = Self::remove_reverse(zone, addr);
        let data = RData::PTR(PTR(self.name.clone()));
        message.add_update(Record::from_rdata(reverse_name(addr), self.ttl, data));
        message
    }

    /// Makes the address say nothing.
    pub(super) fn remove_reverse(zone: &Name, addr: IpAddr) -> Message {
        let mut message = update(zone);
        message.add_update(delete(&reverse_name(addr), RecordType::PTR));
        message
    }
}

/// Under which an address is asked for its name.
pub(super) fn reverse_name(addr: IpAddr) -> Name {
    let mut name = Name::from(addr);
    name.set_fqdn(true);
    name
}
