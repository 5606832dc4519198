//! Properties of a network name: what they are, and what they say.

use super::client::{self, ALGORITHMS, Client};
use super::netbios::NetBios;
use crate::api::{Failure, Form, Property, Spec, address_with_prefix};
use crate::types::member::{self, label};
use crate::types::settings::{
    Properties, flag, list, of_dependencies, optional, path, required, text, words,
};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hickory_proto::rr::Name;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

/// Of DNS.
const PORT: u16 = 53;
const ALIASES_MAX: usize = 16;
/// Leaves room for the label and the text of an alias's owner record.
const HOST_CHARS_MAX: usize = 200;
const NETBIOS_CHARS_MAX: usize = 15;

pub(super) fn properties() -> Vec<Property> {
    let mut properties = key_properties();
    properties.extend(record_properties());
    properties.extend([
        optional(
            "aliases",
            Form::Text,
            None,
            "comma-separated further names in the zone, registered as CNAME records",
        ),
        optional(
            "domain",
            Form::Text,
            None,
            "DNS name of the Active Directory domain; join it with `csvctl domain join`",
        ),
        optional(
            "account_dir",
            Form::Path,
            None,
            "directory for the domain account's secrets, on a cluster volume and outside any share",
        ),
        optional("netbios", Form::Bool, Some("false"), "also register the name and its aliases in NetBIOS"),
        optional("wins_server", Form::Address, None, "IPv4 address of a WINS server for the NetBIOS names"),
    ]);
    properties
}

fn key_properties() -> Vec<Property> {
    vec![
        required("name", Form::Text, "DNS name, with or without its zone"),
        required("zone", Form::Text, "DNS zone of the name; the server must accept dynamic updates for it"),
        required("server", Form::Text, "the zone's primary server: IP address, with :port if it is not 53"),
        optional(
            "tsig_key",
            Form::Text,
            None,
            "name of the TSIG key that signs updates; updates are unsigned if not set",
        ),
        optional("tsig_secret", Form::Text, None, "the key's secret in base64, kept in the cluster database"),
        optional("tsig_secret_file", Form::Path, None, "file with the secret in base64, on every node"),
        optional("tsig_algorithm", words(&ALGORITHMS), Some("hmac-sha256"), "algorithm of the key"),
    ]
}

fn record_properties() -> Vec<Property> {
    let number = |max| Form::Number { min: 0, max };
    vec![
        optional("ttl", number(604_800), Some("60"), "how long clients may keep the addresses, in seconds"),
        optional(
            "addresses",
            Form::Text,
            Some("those of the IPAddress resources it depends on"),
            "comma-separated IP addresses",
        ),
        optional(
            "reregister_hours",
            number(8760),
            Some("24"),
            "interval for re-registering the name, in hours; 0 disables it",
        ),
        optional(
            "reverse",
            Form::Bool,
            Some("false"),
            "also register reverse (PTR) records for the addresses",
        ),
        optional(
            "reverse_zone",
            Form::Text,
            Some("the zone reported by the server"),
            "zone of the PTR records",
        ),
        optional(
            "require_dns",
            Form::Bool,
            Some("true"),
            "fail if the DNS server does not respond; otherwise warn and retry, as a name with a domain always does",
        ),
        optional(
            "remove_on_offline",
            Form::Bool,
            Some("false"),
            "remove the records when the resource goes offline",
        ),
        optional(
            "replace_foreign",
            Form::Bool,
            Some("false"),
            "take over the name even if its records do not belong to this cluster",
        ),
    ]
}

/// What cannot be used, and what contradicts itself.
pub(super) fn check(properties: &Properties) -> Result<(), String> {
    full_name(properties)?;
    server(properties)?;
    listed_addresses(properties)?;
    aliases(properties)?;
    member(properties)?;
    netbios_names(properties)?;
    wins_server(properties)?;
    let key = text(properties, "tsig_key");
    let (secret, file) = (text(properties, "tsig_secret"), text(properties, "tsig_secret_file"));
    match (key, secret, file) {
        (Some(_), None, None) => {
            return Err("tsig_key needs its secret: set tsig_secret or tsig_secret_file".into());
        }
        (None, Some(_), _) | (None, None, Some(_)) => {
            return Err("a TSIG secret is set without a key name; set tsig_key".into());
        }
        (_, Some(_), Some(_)) => return Err("set tsig_secret or tsig_secret_file, not both".into()),
        (Some(key), Some(secret), None) => drop(client::signer(key, "", decode(secret)?)?),
        (Some(key), None, Some(_)) => drop(client::signer(key, "", vec![0])?),
        (None, None, None) => {}
    }
    if let Some(zone) = text(properties, "reverse_zone") {
        parse_name("reverse_zone", zone)?;
        if !flag(properties, "reverse", false) {
            return Err("reverse_zone is set, but reverse is false; set reverse to true".into());
        }
    }
    Ok(())
}

pub(super) fn parse_name(property: &str, value: &str) -> Result<Name, String> {
    let mut name = Name::from_ascii(value)
        .map_err(|error| format!("{property} \"{value}\" is not a valid DNS name: {error}"))?;
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_' | '/');
    if name.is_root() || !value.chars().all(plain) {
        return Err(format!(
            "{property} \"{value}\" is not a valid DNS name: use letters, digits, hyphens and dots"
        ));
    }
    name.set_fqdn(true);
    Ok(name.to_lowercase())
}

/// Name and zone.
pub(super) fn full_name(properties: &Properties) -> Result<(Name, Name), String> {
    let zone = parse_name("zone", text(properties, "zone").unwrap_or_default())?;
    Ok((in_zone("name", text(properties, "name").unwrap_or_default(), &zone)?, zone))
}

fn in_zone(property: &str, given: &str, zone: &Name) -> Result<Name, String> {
    let name = parse_name(property, given)?;
    if name == *zone {
        return Err(format!("{property} \"{given}\" is the zone itself; choose a name in it"));
    }
    if zone.zone_of(&name) {
        return Ok(name);
    }
    if given.ends_with('.') {
        return Err(format!("{property} \"{given}\" is not in the zone {zone}"));
    }
    parse_name(property, &format!("{given}.{zone}"))
}

/// The name as text that is safe in smb.conf, on a command line and in an LDAP filter.
fn host(name: &Name) -> Result<String, String> {
    let host = name.to_ascii().trim_end_matches('.').to_owned();
    let is_plain = host.chars().all(|c| c.is_ascii_alphanumeric() || "-.".contains(c));
    if !is_plain || host.starts_with('-') || host.len() > HOST_CHARS_MAX {
        return Err(format!(
            "\"{host}\" is not a host name: use at most {HOST_CHARS_MAX} letters, digits, hyphens and dots"
        ));
    }
    Ok(host)
}

fn netbios_name(name: &Name) -> Result<String, String> {
    let short = label(&host(name)?).to_uppercase();
    if short.len() > NETBIOS_CHARS_MAX {
        return Err(format!(
            "\"{short}\" is too long for a computer account or a NetBIOS name; use at most {NETBIOS_CHARS_MAX} characters"
        ));
    }
    Ok(short)
}

pub(super) fn aliases(properties: &Properties) -> Result<BTreeSet<Name>, String> {
    let (name, zone) = full_name(properties)?;
    let aliases: BTreeSet<Name> = list(properties, "aliases")
        .iter()
        .map(|alias| in_zone("alias", alias, &zone))
        .collect::<Result<_, _>>()?;
    if aliases.len() > ALIASES_MAX || aliases.contains(&name) {
        return Err(format!("aliases takes up to {ALIASES_MAX} names other than the name itself"));
    }
    aliases.iter().try_for_each(|alias| host(alias).and(host(&name)).map(drop))?;
    Ok(aliases)
}

pub(super) fn member(properties: &Properties) -> Result<Option<member::Settings>, String> {
    let (domain, dir) = match (text(properties, "domain"), path(properties, "account_dir")) {
        (None, None) => return Ok(None),
        (Some(domain), Some(dir)) => (host(&parse_name("domain", domain)?)?, dir),
        (Some(_), None) | (None, Some(_)) => return Err("set both domain and account_dir, or neither".into()),
    };
    if text(properties, "tsig_key").is_some() {
        return Err("a name with a domain signs updates with its computer account; unset tsig_key".into());
    }
    if dir.iter().any(|part| part == "..") {
        return Err("account_dir contains \"..\"; give the real path".into());
    }
    let (name, _) = full_name(properties)?;
    netbios_name(&name)?;
    let aliases = aliases(properties)?.iter().map(host).collect::<Result<_, _>>()?;
    Ok(Some(member::Settings { domain, name: host(&name)?, aliases, dir: dir.components().collect() }))
}

fn netbios_names(properties: &Properties) -> Result<Option<Vec<String>>, String> {
    let names = [full_name(properties)?.0].into_iter().chain(aliases(properties)?);
    flag(properties, "netbios", false).then(|| names.map(|name| netbios_name(&name)).collect()).transpose()
}

fn wins_server(properties: &Properties) -> Result<Option<Ipv4Addr>, String> {
    let parse = |given: &str| given.parse().ok().filter(|_| flag(properties, "netbios", false));
    let server = text(properties, "wins_server")
        .map(|given| parse(given).ok_or("wins_server needs netbios=true and an IPv4 address"));
    Ok(server.transpose()?)
}

pub(super) fn netbios(spec: &Spec) -> Result<Option<NetBios>, String> {
    let Some(names) = netbios_names(&spec.properties)? else { return Ok(None) };
    let address = of_dependencies(spec, "IPAddress", "address")
        .filter_map(address_with_prefix)
        .find(|(ip, _)| ip.is_ipv4());
    let address =
        address.ok_or("netbios needs an IPv4 address: make the name depend on such an IPAddress")?;
    Ok(Some(NetBios { names, address, wins_server: wins_server(&spec.properties)? }))
}

fn server(properties: &Properties) -> Result<SocketAddr, String> {
    let given = text(properties, "server").unwrap_or_default();
    let with_port = given.parse::<SocketAddr>().ok();
    let addr = given.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>().ok();
    with_port
        .or_else(|| addr.map(|addr| SocketAddr::new(addr, PORT)))
        .ok_or_else(|| format!("server \"{given}\" is not an IP address with an optional :port"))
}

fn listed_addresses(properties: &Properties) -> Result<BTreeSet<IpAddr>, String> {
    let parse =
        |text: String| text.parse().map_err(|_| format!("addresses: \"{text}\" is not an IP address"));
    list(properties, "addresses").into_iter().map(parse).collect()
}

pub(super) fn addresses(spec: &Spec) -> Result<BTreeSet<IpAddr>, String> {
    let mut addresses = listed_addresses(&spec.properties)?;
    if addresses.is_empty() {
        let given = of_dependencies(spec, "IPAddress", "address");
        addresses.extend(given.filter_map(address_with_prefix).map(|(addr, _)| addr));
    }
    if addresses.is_empty() {
        return Err(format!(
            "the name {} has no address: make it depend on an IPAddress, or set the property addresses",
            text(&spec.properties, "name").unwrap_or_default()
        ));
    }
    Ok(addresses)
}

fn decode(secret: &str) -> Result<Vec<u8>, String> {
    let bytes = STANDARD
        .decode(secret.trim())
        .map_err(|error| format!("the TSIG secret is not valid base64: {error}"))?;
    if bytes.is_empty() { Err("the TSIG secret is empty".into()) } else { Ok(bytes) }
}

pub(super) fn open_client(properties: &Properties) -> Result<Client, Failure> {
    let server = server(properties).map_err(Failure::Config)?;
    let Some(key) = text(properties, "tsig_key") else { return Ok(Client::new(server, None)) };
    let secret = match path(properties, "tsig_secret_file") {
        Some(file) => {
            std::fs::read(&file).and_then(|bytes| Ok(csv_types::input::decode(&bytes)?)).map_err(|error| {
                let file = file.display();
                Failure::NotHere(format!(
                    "tsig_secret_file {file} cannot be read: {error}; copy it to this node"
                ))
            })?
        }
        None => text(properties, "tsig_secret").unwrap_or_default().to_owned(),
    };
    let secret = decode(&secret).map_err(Failure::Config)?;
    let algorithm = text(properties, "tsig_algorithm").unwrap_or("hmac-sha256");
    let signer = client::signer(key, algorithm, secret).map_err(Failure::Config)?;
    Ok(Client::new(server, Some(signer)))
}
