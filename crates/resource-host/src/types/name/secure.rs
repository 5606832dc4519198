//! Updates that are signed with the computer account's Kerberos ticket (GSS-TSIG, RFC 3645). BIND's nsupdate sends them.

use super::client::DnsError;
use crate::api::Context;
use crate::types::member::Member;
use hickory_proto::op::{Message, ResponseCode, UpdateMessage};
use hickory_proto::rr::{DNSClass, Record};
use std::net::SocketAddr;

const CODES: [(&str, ResponseCode); 7] = [
    ("NXRRSET", ResponseCode::NXRRSet),
    // Some servers report a missing record set this way if its name does not exist at all.
    ("NXDOMAIN", ResponseCode::NXRRSet),
    ("YXDOMAIN", ResponseCode::YXDomain),
    ("REFUSED", ResponseCode::Refused),
    ("NOTAUTH", ResponseCode::NotAuth),
    ("NOTZONE", ResponseCode::NotZone),
    ("SERVFAIL", ResponseCode::ServFail),
];
/// Samba's DNS server applies an update, but signs its reply in a way that nsupdate rejects.
const UNVERIFIED: &str = "; TSIG error with server: tsig verify failure";

/// Success may be unverified, so the caller reads the records back.
pub(super) fn update(
    context: &Context,
    member: &Member,
    server: SocketAddr,
    message: &Message,
) -> Result<(), DnsError> {
    let output = member.nsupdate().input(script(server, message)).run(context);
    let output = output.map_err(|failure| DnsError::Secure(failure.to_string()))?;
    if output.success() || output.stderr.trim() == UNVERIFIED {
        return Ok(());
    }
    match CODES.iter().find(|(word, _)| output.stderr.contains(&format!("update failed: {word}"))) {
        Some((_, code)) => Err(DnsError::Code { server, code: *code }),
        None => Err(DnsError::Secure(format!("nsupdate: {}", output.message()))),
    }
}

/// Covers the kinds of prerequisites and updates that `records` builds.
fn script(server: SocketAddr, message: &Message) -> String {
    let data = |record: &Record| format!("{} {}", record.record_type(), record.data);
    let mut lines = vec![format!("server {} {}", server.ip(), server.port())];
    lines.extend(message.zones().iter().map(|zone| format!("zone {}", zone.name().to_ascii())));
    lines.extend(message.prerequisites().iter().map(|record| match record.dns_class == DNSClass::NONE {
        true => format!("prereq nxdomain {}", record.name.to_ascii()),
        false => format!("prereq yxrrset {} {}", record.name.to_ascii(), data(record)),
    }));
    lines.extend(message.updates().iter().map(|record| match record.dns_class == DNSClass::ANY {
        true => format!("update delete {} {}", record.name.to_ascii(), record.record_type()),
        false => format!("update add {} {} {}", record.name.to_ascii(), record.ttl, data(record)),
    }));
    lines.join("\n") + "\nsend\n"
}
