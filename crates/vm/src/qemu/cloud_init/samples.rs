//! Files that a guest applies, and files that it drops. `differential` checks this list against cloud-init.

use super::{NETWORK_CONFIG, SSH_KEYS, USER_DATA, check_edit, compressed_user_data, user_data};
use base64::prelude::{BASE64_STANDARD, Engine};
use csv_resource_api::settings::Properties;
use csv_resource_api::testbed::properties;
use std::io::Write;

pub(super) const KEY: &str =
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";

/// A property, a value, and a part of the refusal if there is one.
pub(super) type Sample = (&'static str, String, Option<&'static str>);

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

pub(super) fn compressed(text: &str) -> String {
    compressed_user_data(&gzip(text.as_bytes())).unwrap()
}

fn mime(parts: &[&str]) -> String {
    let parts = String::from_iter(parts.iter().map(|part| format!("--b\nContent-Type: {part}\n")));
    format!("Content-Type: multipart/mixed; boundary=\"b\"\nMIME-Version: 1.0\n\n{parts}--b--\n")
}

const CONFIGS: [(&str, Option<&str>); 34] = [
    ("", None),
    ("a: 1\na: 2\nruncmd: [\n ls\n]\nb: &x !!binary YQ==\nc: *x\n1: d", None),
    // YAML 1.2 forbids these two.
    ("packages: [\nnginx,\ngit\n]", None),
    ("final_message: \"two\nlines\"", None),
    ("a: |\n  \tfirst\n  b\tc\nd: 'e\tf' # g\th\ni: \"j\\\tk\"", None),
    ("a: {b:[c], d:, e: \"{{ f }}\"}", None),
    ("a: &a {b: 1}\nc: {<<: [*a], d: 2028-02-29, e: '2027-02-30', f: !!str 1}", None),
    ("runcmd:\n- curl http://a/?b=c\n- [curl, 'http://a/?b=c']", None),
    ("---\nusers:\n  - name: zoë\n    groups: [sudo]\n...", None),
    ("packages:\n  - SECRET\t# a comment", Some("line 3: a tab")),
    ("packages:\n\t- SECRET", Some("line 3: a tab")),
    ("password:\tSECRET", Some("line 2: a tab")),
    ("password: 'SECRET'\t\na: b", Some("line 2: a tab")),
    ("a: b\n\t\nc: SECRET", Some("a tab")),
    ("password: !SECRET", Some("line 2: a value starts with \"!\"")),
    ("a: !!python/name:SECRET b", Some("tag")),
    ("a: [!SECRET, b]", Some("tag")),
    ("a: !!binary SECRET", Some("tag")),
    ("a: !!map SECRET", Some("tag")),
    ("password: *SECRET", Some("anchor")),
    ("a: &SECRET 1\nb: &SECRET 2", Some("line 3: an anchor")),
    ("fqdn: {{ SECRET }}", Some("## template: jinja")),
    ("runcmd: [[curl, http://a/?SECRET]]", Some("\"?\"")),
    ("expiredate: 2027-02-30", Some("date")),
    ("a: 2027-01-01 25:00:00", Some("date")),
    ("a: =", Some("reserved")),
    ("<<: SECRET", Some("mappings")),
    ("a: b\n---\nc: SECRET", Some("line 4: a second document")),
    ("a: b\nc: \x1bSECRET", Some("line 3: it has a control character")),
    ("a: \"SECRET", Some("not valid YAML")),
    ("a: b\n  SECRET: d", Some("line 3: it is not valid YAML")),
    ("a:\u{a0}SECRET\nb: c", Some("line 2: a no-break space")),
    ("- SECRET", Some("KEY: VALUE")),
    ("SECRET", Some("KEY: VALUE")),
];

const USER_DATAS: [(&str, Option<&str>); 25] = [
    ("\u{feff}\n#!/bin/sh\r\necho ${#a}\r\n", None),
    ("#Cloud-Config\rpackages: [a]\r", None),
    ("#include\nfile:///absent", None),
    ("#cloud-boothook\ntrue", None),
    ("#part-handler\ndef list_types(): return ['text/own']", None),
    ("#cloud-config-archive\n- content: 'a: b'\n- '#!/bin/sh'", None),
    ("#cloud-config-jsonp\n[{\"op\": \"add\", \"path\": \"/a\", \"value\": 1}]", None),
    ("## template: jinja\n#cloud-config\nfqdn: {{ v1.local_hostname }}.{{ '}}' and 'a' }}", None),
    (
        "## template: jinja\n#cloud-config\n{% if v1 -%}\na: b\n{% else %}\na: c\n{%- endif %}\n{# d #}\ne: f",
        None,
    ),
    (
        "## template: jinja\n{% set a = {'b': {'c': 1}} %}\n#!/bin/sh\n{% raw %}${#a} {{.Names}}{% endraw %}",
        None,
    ),
    ("SECRET: a", Some("must start with")),
    ("# cloud-config\na: SECRET", Some("must start with")),
    ("# SECRET\n#cloud-config\na: b", Some("must start with")),
    ("\n\n#cloud-config\na:\tSECRET", Some("line 4: a tab")),
    ("#cloud-config-archive\na: SECRET", Some("list")),
    ("#cloud-config-archive\n- 'a: b'\n- \"a:\\tSECRET\"", Some("part 2: line 1: a tab")),
    ("#cloud-config-jsonp\n\"SECRET\"", Some("JSON")),
    ("## template:jinja\n#cloud-config\na: SECRET", Some("must start with")),
    ("## template: jinja2\n#cloud-config\na: SECRET", Some("first line")),
    ("## template: jinja\na: SECRET", Some("line 2: a template must continue")),
    ("## template: jinja\n#cloud-config\n{% if SECRET %}", Some("line 3: a Jinja block has no {% endif %}")),
    ("## template: jinja\n#!/bin/sh\necho ${#SECRET}", Some("line 3: \"{#\"")),
    ("## template: jinja\n#!/bin/sh\ndocker ps --format '{{.SECRET}}'", Some("{% raw %}")),
    ("## template: jinja\n#cloud-config\na: {{ v1.local_hostname }}\nb:\tSECRET", Some("line 4: a tab")),
    ("Content-Type: text/cloud-config\n\na: SECRET", Some("MIME-Version")),
];

const NETWORKS: [(&str, Option<&str>); 28] = [
    ("network: {config: disabled}", None),
    ("\n  version: 2\n# a comment\n  ethernets:\n    eth0: {dhcp4: true}", None),
    ("  version: 2\nethernets: {eth0: {addresses: [10.0.0.5/24, 'fd00::5/64'], gateway4: 10.0.0.1}}", None),
    (
        "network:\n  version: 2\n  renderer: networkd\n  ethernets:\n    a:\n      match: {macaddress: '52:54:00:12:34:56'}\n      \
         addresses:\n      - 10.0.0.5/24\n      routes:\n      - {to: 0.0.0.0/0, via: 10.0.0.1, metric: 5}\n      nameservers: {addresses: [10.0.0.2]}",
        None,
    ),
    ("version: 2\ntunnels: {t: {mode: gre, addresses: [{10.0.0.5/24: {label: a}}]}}", None),
    (
        "version: 1\nconfig:\n- type: physical\n  name: eth0\n  mac_address: 52:54:00:12:34:ab\n  subnets:\n  - type: static\n    \
         address: 10.0.0.5\n    netmask: 255.255.255.0\n    gateway: 10.0.0.1\n    routes: [{network: 10.1.0.0, prefix: 16, gateway: 10.0.0.3}]\n\
         - {type: nameserver, address: [10.0.0.2]}\n- {type: vlan, name: v, vlan_id: 7, vlan_link: eth0, subnets: [{type: dhcp}]}",
        None,
    ),
    ("# SECRET", Some("no settings")),
    ("ethernets: {SECRET: {dhcp4: true}}", Some("version: 2")),
    ("#cloud-config\npackages: [SECRET]", Some("version: 2")),
    ("\nversion: '2'\nethernets: {}", Some("line 2: version takes")),
    ("version: 2\nethernets: {a: {nameservers: {SECRET: [10.0.0.2]}}}", Some("only addresses and search")),
    ("version: 3", Some("version takes")),
    ("version: 2\nethernets:\tSECRET", Some("a tab")),
    ("version: 2\nSECRET: {dhcp4: true}", Some("no such key")),
    ("version: 2\nconfig: [{type: physical, name: SECRET}]", Some("no such key")),
    ("version: 2\nethernets: [SECRET]", Some("mapping of devices")),
    ("version: 2\nethernets:\n  SECRET:\n  dhcp4: true", Some("indentation")),
    ("version: 2\nethernets: {a: {addresses: [<SECRET>/24]}}", Some("invalid IP address")),
    ("version: 2\nethernets: {a: {addresses: [10.0.0.5/33]}}", Some("invalid IP address")),
    ("version: 2\nethernets: {a: {addresses: 10.0.0.5/24}}", Some("takes a list")),
    ("version: 2\nethernets: {a: {dhcp4: true, routes: [{via: 10.0.0.1}]}}", Some("to is missing")),
    ("version: 2\nethernets: {a: {match: {macaddress: 52:54:00:12:34:56}}}", Some("put it in quotes")),
    ("version: 1\nethernets: {SECRET: {}}", Some("config")),
    ("version: 1\nconfig: [{type: SECRET}]", Some("needs a type")),
    ("version: 1\nconfig: [{type: physical}]", Some("key name")),
    (
        "version: 1\nconfig: [{type: physical, name: a, subnets: [{type: static}]}]",
        Some("address is missing"),
    ),
    (
        "version: 1\nconfig: [{type: physical, name: a, subnets: [{type: static, address: 10.0.0.256}]}]",
        Some("invalid IP"),
    ),
    (
        "version: 1\nconfig: [{type: physical, name: a, subnets: [{type: static, address: 10.0.0.5, netmask: 255.0.255.0}]}]",
        Some("netmask"),
    ),
];

fn containers() -> Vec<(String, Option<&'static str>)> {
    let config = "text/cloud-config\n\npackages: [nginx]";
    let packed = |text: &str| {
        format!(
            "application/x-gzip\nContent-Transfer-Encoding: base64\n\n{}",
            BASE64_STANDARD.encode(gzip(text.as_bytes()))
        )
    };
    vec![
        (compressed("\u{feff}#cloud-config\r\na: b\r\n"), None),
        (compressed(&mime(&[config])), None),
        (
            format!("From nobody Sat Jan  9 04:00:00 2027\n{}", mime(&[config, "text/plain\n\n#!/bin/sh"])),
            None,
        ),
        (mime(&[&packed("#cloud-config\na: b"), "text/x-shellscript-per-boot\n\n#!/bin/sh"]), None),
        (mime(&["text/part-handler\n\n#part-handler", "text/own\n\na"]), None),
        (compressed("#cloud-config\na:\tSECRET"), Some("line 2: a tab")),
        (compressed("#cloud-config\na: SECRET")[..24].to_owned(), Some("damaged")),
        (mime(&[config, "text/cloud-config\n\na: !SECRET b"]), Some("part 2: line 1:")),
        (mime(&["text/x-shellscript\n#!/bin/sh\nmount \\\n--bind a b"]).replace("--b--\n", ""), None),
        (mime(&[&packed("#cloud-config\na: SECRET é")]), Some("without gzip")),
        (mime(&[&packed("a: SECRET")]), Some("part 1: it must start")),
        (mime(&["text/SECRET\n\na"]), Some("type is unknown")),
        (mime(&["text/cloud-config\n\na: SECRET é"]), Some("base64")),
        (mime(&[config]).replace("\"b\"", "SECRET"), Some("boundary")),
        (mime(&[config]).replace("MIME-Version: 1.0\n", ""), Some("MIME-Version")),
    ]
}

fn key_files() -> Vec<(String, Option<&'static str>)> {
    vec![
        (format!("\u{feff}{KEY} a: \"b\"\r\n\r\n# old\r\n\u{feff}no-pty {KEY}\r{KEY}"), None),
        (format!("from=\"10.0.0.*,a\",command=\"echo \\\"a b\\\"\",Restrict\t{KEY} zoë"), None),
        (format!("# {KEY}"), Some("only comments")),
        (format!("{KEY}\n{}", &KEY[..KEY.len() - 4]), Some("key 2 is not a complete")),
        (KEY.replace("ssh-ed25519", "ssh-rsa"), Some("not a complete")),
        (format!("SECRET.example.org,10.0.0.5 {KEY}"), Some("host name")),
        (format!("- {KEY}"), Some("dash")),
        (format!("{KEY} SECRET {KEY}"), Some("same line")),
        (format!("{KEY} SECRET{KEY}"), Some("same line")),
        (format!("{KEY} SECRET\x7f"), Some("control character")),
        ("---- BEGIN SSH2 PUBLIC KEY ----\nSECRET".to_owned(), Some("ssh-keygen -i")),
        ("PuTTY-User-Key-File-3: ssh-ed25519\nSECRET".to_owned(), Some("puttygen")),
        ("-----BEGIN OPENSSH PRIVATE KEY-----\nSECRET".to_owned(), Some("private key")),
    ]
}

pub(super) fn all() -> Vec<Sample> {
    let mut all =
        Vec::from_iter(CONFIGS.map(|(text, fault)| (USER_DATA, format!("#cloud-config\n{text}"), fault)));
    all.extend(USER_DATAS.map(|(text, fault)| (USER_DATA, text.to_owned(), fault)));
    all.extend(NETWORKS.map(|(text, fault)| (NETWORK_CONFIG, text.to_owned(), fault)));
    all.extend(containers().into_iter().map(|(text, fault)| (USER_DATA, text, fault)));
    all.extend(key_files().into_iter().map(|(text, fault)| (SSH_KEYS, text, fault)));
    all
}

pub(super) fn refusal(name: &str, value: &str) -> Option<String> {
    check_edit(&Properties::new(), &properties(&[(name, value)])).err()
}

#[test]
fn a_refusal_names_the_mistake_and_quotes_nothing() {
    let is_wrong = |(name, value, expected): &Sample| match (refusal(name, value), expected) {
        (Some(found), Some(expected)) => !found.contains(expected) || found.to_uppercase().contains("SECRET"),
        (found, expected) => found.is_some() || expected.is_some(),
    };
    let wrong = all()
        .into_iter()
        .filter(is_wrong)
        .map(|sample| format!("{sample:?}: {:?}", refusal(sample.0, &sample.1)));
    assert_eq!(Vec::from_iter(wrong).join("\n"), "");
}

#[test]
fn user_data_for_other_programs_is_accepted() {
    for text in [
        "#ps1_sysnative\r\nSet-TimeZone -Id UTC\r\n",
        "#ps1\nexit",
        "rem cmd\necho 1",
        "<powershell>\nexit\n</powershell>",
        "# A worker\nversion: v1alpha1 # the schema\nmachine:\n  type: worker\n---\napiVersion: v1alpha1\nkind: A",
        r#"{"ignition": {"version": "3.4.0"}}"#,
    ] {
        assert_eq!(refusal(USER_DATA, text), None, "{text}");
    }
    let message = mime(&["text/x-shellscript\n\n#ps1"]).replace("MIME-Version: 1.0\n", "");
    check_edit(&Properties::new(), &properties(&[(USER_DATA, &message), ("os", "windows")])).unwrap();
}

#[test]
fn a_route_that_needs_netplan_or_a_recent_cloud_init_is_accepted() {
    let config = "version: 2\nethernets: {a: {dhcp4: true, routes: [{to: default, via: 10.0.0.1}]}}";
    assert_eq!(refusal(NETWORK_CONFIG, config), None);
}

#[test]
fn large_and_deep_documents_are_bounded() {
    let script = |bytes: usize| compressed(&format!("#!{}", "x".repeat(bytes - 2)));
    assert_eq!(refusal(USER_DATA, &script(user_data::BYTES_MAX)), None);
    assert!(refusal(USER_DATA, &script(user_data::BYTES_MAX + 1)).unwrap().contains("decompressed"));
    let nested = |depth| format!("#cloud-config\na: {}{}", "[".repeat(depth), "]".repeat(depth));
    assert_eq!(refusal(USER_DATA, &nested(90)), None);
    assert!(refusal(USER_DATA, &nested(2000)).unwrap().contains("too deeply"));
    let doubled = String::from_iter((0..40).map(|at| format!("a{0}: &a{0} [*a{at}, *a{at}]\n", at + 1)));
    assert!(
        refusal(USER_DATA, &format!("#cloud-config\na0: &a0 b\n{doubled}")).unwrap().contains("too large")
    );
    let messages = String::from_iter(
        (0..500).map(|at| format!("Content-Type: multipart/mixed; boundary={at}x\n\n--{at}x\n")),
    );
    assert!(refusal(USER_DATA, &format!("MIME-Version: 1.0\n{messages}")).unwrap().contains("nests"));
}
