//! The cloud-init settings of a built-in VM, and the seed from which its guest reads them (the data source NoCloud).
//!
//! The seed is built in memory at each start, and depends only on the properties and the VM's identity. It therefore needs no file
//! that clones, backups and replicas would have to carry, and both ends of a migration build the same.

use super::cloud_copy::Mark;
use super::stable;
use base64::prelude::{BASE64_STANDARD, Engine};
use csv_resource_api::api::{Form, Property, address_with_prefix};
use csv_resource_api::settings::{Properties, flag, list, optional, text};
use rustix::fs::{MemfdFlags, memfd_create};
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::net::IpAddr;
use std::os::fd::AsRawFd;

/// What the names of all its properties start with.
pub const PREFIX: &str = "cloud_";
pub const ENABLED: &str = "cloud_init";
pub const HOSTNAME: &str = "cloud_hostname";
pub const USER: &str = "cloud_user";
pub const SSH_KEYS: &str = "cloud_ssh_keys";
pub const ADDRESS: &str = "cloud_address";
pub const GATEWAY: &str = "cloud_gateway";
pub const DNS: &str = "cloud_dns";
pub const NETWORK_CONFIG: &str = "cloud_network_config";
pub const USER_DATA: &str = "cloud_user_data";
/// See [`super::cloud_copy`].
pub const COPY: &str = "cloud_copy";

/// Of all settings together. They must fit into the record of a snapshot.
const BYTES_MAX: usize = 32 << 10;
const SEED_BYTES: u64 = 1 << 20;
const LABEL_BYTES_MAX: usize = 63;
/// cloud-init ignores user data that starts with none of these.
const USER_DATA_STARTS: [&str; 7] = [
    "#cloud-config",
    "#!",
    "#include",
    "#cloud-boothook",
    "## template: jinja",
    "content-type:",
    "mime-version:",
];

pub(super) fn properties() -> Vec<Property> {
    let setting = |name, help| optional(name, Form::Text, None, help);
    vec![
        optional(
            ENABLED,
            Form::Bool,
            Some("false"),
            "give the guest a read-only disk with the cloud_* settings, for cloud-init",
        ),
        optional(HOSTNAME, Form::Text, Some("the VM's name"), "host name of the guest"),
        setting(USER, "name of the guest's default user, which gets the SSH keys"),
        setting(SSH_KEYS, "public SSH keys, one per line"),
        setting(
            ADDRESS,
            "addresses of the first network card with their prefixes, separated by commas; otherwise it uses DHCP",
        ),
        setting(GATEWAY, "default gateways, one for each address family"),
        setting(DNS, "addresses of name servers and search domains, separated by commas"),
        setting(
            NETWORK_CONFIG,
            "complete network configuration in cloud-init's format, instead of the three settings above",
        ),
        setting(USER_DATA, "user data, such as a #cloud-config document or a script"),
        setting(
            COPY,
            "set by a site failover, so that the guest does not repeat its first boot; it ends with an edit of the settings",
        ),
    ]
}

#[derive(Debug, Clone)]
pub(crate) struct CloudInit {
    hostname: Option<String>,
    user: Option<String>,
    ssh_keys: Vec<String>,
    addresses: Vec<(IpAddr, u8)>,
    gateways: Vec<IpAddr>,
    dns: Vec<String>,
    network_config: Option<String>,
    user_data: Option<String>,
    copy: Mark,
}

fn is_host_name(name: &str) -> bool {
    let is_label = |label: &str| {
        (1..=LABEL_BYTES_MAX).contains(&label.len())
            && label.trim_matches('-') == label
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    name.len() <= 253 && name.split('.').all(is_label)
}

/// The host name of a VM that has no setting for it.
pub(super) fn host_name_of(vm: &str) -> String {
    if is_host_name(vm) {
        return vm.to_owned();
    }
    let plain = vm.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '-' });
    let label = String::from_iter(plain.take(LABEL_BYTES_MAX)).trim_matches('-').to_owned();
    if label.is_empty() { format!("vm-{:08x}", stable::hash(&[vm]) >> 32) } else { label }
}

/// A text as a guest's tools expect it, whichever editor has saved it.
fn document(properties: &Properties, name: &str) -> Option<String> {
    text(properties, name)
        .map(|typed| format!("{}\n", typed.trim_start_matches('\u{feff}').replace("\r\n", "\n")))
}

/// A key consists of its type and at least one more string, each after its length (RFC 4253, section 6.6).
fn is_whole_key(kind: &str, base64: &str) -> bool {
    let Ok(bytes) = BASE64_STANDARD.decode(base64) else { return false };
    let (mut rest, mut strings) = (&bytes[..], Vec::new());
    while let Some((string, tail)) = rest
        .split_first_chunk()
        .and_then(|(length, tail)| tail.split_at_checked(u32::from_be_bytes(*length) as usize))
    {
        strings.push(string);
        rest = tail;
    }
    rest.is_empty() && strings.len() > 1 && strings[0] == kind.as_bytes()
}

/// cloud-init logs a document that it cannot parse, and boots the guest without it.
fn check_yaml(name: &str, document: Option<&String>) -> Result<(), String> {
    let parsed =
        document.map(|text| serde_norway::from_str::<Option<BTreeMap<String, IgnoredAny>>>(text)).transpose();
    parsed
        .map(drop)
        .map_err(|error| format!("{name} is not a valid YAML mapping, so the guest would ignore it: {error}"))
}

fn ssh_keys(properties: &Properties) -> Result<Vec<String>, String> {
    let text = document(properties, SSH_KEYS).unwrap_or_default();
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    let key = |(at, line): (usize, &str)| {
        let is_type = |word: &str| ["ssh-", "ecdsa-", "sk-"].iter().any(|start| word.starts_with(start));
        let words = Vec::from_iter(line.split_whitespace());
        // The line is not shown, because it may be a private key.
        words.windows(2).any(|pair| is_type(pair[0]) && is_whole_key(pair[0], pair[1])).then(|| line.to_owned()).ok_or_else(|| {
            format!("{SSH_KEYS}: key {} is not a complete public key in OpenSSH's format; use a file such as id_ed25519.pub", at + 1)
        })
    };
    let keys = lines.enumerate().map(key).collect::<Result<Vec<_>, _>>()?;
    if keys.is_empty() && !text.is_empty() {
        return Err(format!("{SSH_KEYS} has only comments, and no key"));
    }
    Ok(keys)
}

fn parsed<T>(
    properties: &Properties,
    name: &str,
    takes: &str,
    parse: impl Fn(&str) -> Option<T>,
) -> Result<Vec<T>, String> {
    let one = |item: &String| parse(item).ok_or_else(|| format!("{name} takes {takes}, not {item:?}"));
    list(properties, name).iter().map(one).collect()
}

impl CloudInit {
    /// `None` if the VM does not use cloud-init.
    pub(crate) fn read(properties: &Properties, has_nic: bool) -> Result<Option<CloudInit>, String> {
        let settings = || {
            properties
                .iter()
                .filter(|(name, _)| name.starts_with(PREFIX) && ![ENABLED, COPY].contains(&name.as_str()))
        };
        if !flag(properties, ENABLED, false) {
            let ignored = settings().next().filter(|_| !properties.contains_key(ENABLED));
            return ignored.map_or(Ok(None), |(name, _)| Err(format!("{name} needs {ENABLED}=true")));
        }
        if settings().map(|(_, value)| value.len()).sum::<usize>() > BYTES_MAX {
            return Err(format!(
                "the cloud-init settings have more than {BYTES_MAX} bytes; let the user data #include the rest"
            ));
        }
        let settings = CloudInit {
            hostname: text(properties, HOSTNAME).map(str::to_owned),
            user: text(properties, USER).map(str::to_owned),
            ssh_keys: ssh_keys(properties)?,
            addresses: parsed(
                properties,
                ADDRESS,
                "addresses with a prefix, such as 10.0.0.5/24",
                address_with_prefix,
            )?,
            gateways: parsed(properties, GATEWAY, "IP addresses", |item| item.parse().ok())?,
            dns: parsed(properties, DNS, "IP addresses and domains", |item| {
                (item.parse::<IpAddr>().is_ok() || is_host_name(item) && item.contains(char::is_alphabetic))
                    .then(|| item.to_owned())
            })?,
            network_config: document(properties, NETWORK_CONFIG),
            user_data: document(properties, USER_DATA),
            copy: Mark::of(properties),
        };
        settings.check(has_nic).map(|()| Some(settings))
    }

    fn check(&self, has_nic: bool) -> Result<(), String> {
        let has_network = !self.addresses.is_empty() || !self.dns.is_empty();
        let is_user = |name: &String| {
            name.len() <= 32
                && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
        };
        let is_understood =
            |data: &String| USER_DATA_STARTS.iter().any(|start| data.to_ascii_lowercase().starts_with(start));
        let has_address =
            |gateway: &IpAddr| self.addresses.iter().any(|(own, _)| own.is_ipv4() == gateway.is_ipv4());
        let wrong = if !self.hostname.iter().all(|name| is_host_name(name)) {
            format!("{HOSTNAME} takes letters, digits, hyphens and dots")
        } else if !self.user.iter().all(is_user) {
            format!("{USER} takes up to 32 letters, digits and \"-_.\"")
        } else if !self.user_data.iter().all(is_understood) {
            format!(
                "{USER_DATA} must start with #cloud-config, #! or another of cloud-init's headers, or the guest would ignore it"
            )
        } else if !self.gateways.iter().all(has_address) {
            format!("{GATEWAY} needs an address of the same family in {ADDRESS}")
        } else if has_network && self.network_config.is_some() {
            format!("{NETWORK_CONFIG} replaces {ADDRESS}, {GATEWAY} and {DNS}; remove it or them")
        } else if has_network && !has_nic {
            format!(
                "an address or name server ({ADDRESS}, {DNS}) needs a network card; give the VM or its template one"
            )
        } else {
            let is_config = |data: &&String| {
                data.lines()
                    .next()
                    .is_some_and(|first| first.trim_end().eq_ignore_ascii_case("#cloud-config"))
            };
            return check_yaml(USER_DATA, self.user_data.as_ref().filter(is_config))
                .and(check_yaml(NETWORK_CONFIG, self.network_config.as_ref()));
        };
        Err(wrong)
    }

    /// In version 1 of the format, which every distribution can apply. Without one, cloud-init uses DHCP.
    fn network(&self, mac: Option<&str>) -> Option<String> {
        if self.addresses.is_empty() && self.dns.is_empty() {
            return self.network_config.clone();
        }
        let subnet = |(address, prefix): &(IpAddr, u8)| json!({ "type": if address.is_ipv4() { "static" } else { "static6" }, "address": format!("{address}/{prefix}") });
        let mut subnets = Vec::from_iter(self.addresses.iter().map(subnet));
        for gateway in &self.gateways {
            let first = self.addresses.iter().position(|(own, _)| own.is_ipv4() == gateway.is_ipv4());
            first.into_iter().for_each(|at| subnets[at]["gateway"] = json!(gateway));
        }
        subnets.extend(self.addresses.is_empty().then(|| json!({ "type": "dhcp" })));
        let (servers, domains): (Vec<&String>, Vec<&String>) =
            self.dns.iter().partition(|item| item.parse::<IpAddr>().is_ok());
        for (key, items) in [("dns_nameservers", servers), ("dns_search", domains)]
            .into_iter()
            .filter(|(_, items)| !items.is_empty())
        {
            subnets[0][key] = json!(items);
        }
        let card = json!({ "type": "physical", "name": "eth0", "mac_address": mac?, "subnets": subnets });
        Some(json!({ "version": 1, "config": [card] }).to_string())
    }

    /// The name and contents of each file with settings. JSON is YAML too, and keeps every setting a string.
    fn settings(&self, mac: Option<&str>) -> Vec<(&'static str, String)> {
        let mut vendor = self.copy.vendor_data();
        vendor.extend(self.user.as_ref().map(|name| ("user".to_owned(), json!({ "name": name }))));
        // By default, root's keys only print that another user is to log in.
        vendor.extend(
            (self.user.as_deref() == Some("root")).then(|| ("disable_root".to_owned(), json!(false))),
        );
        let mut files = vec![
            ("user-data", self.user_data.clone().unwrap_or_else(|| "#cloud-config\n{}\n".to_owned())),
            // User data overrides it.
            ("vendor-data", format!("#cloud-config\n{}\n", Value::Object(vendor))),
        ];
        files.extend(self.network(mac).map(|network| ("network-config", network)));
        files
    }

    /// cloud-init applies settings only to a new instance, but the host name at each boot.
    pub(super) fn instance_id(&self, uuid: &str, mac: Option<&str>) -> String {
        let files = self.settings(mac);
        let applied =
            Vec::from_iter(files.iter().map(|(_, text)| text).chain(&self.ssh_keys).map(String::as_str));
        self.copy.instance.clone().unwrap_or_else(|| format!("{uuid}-{:016x}", stable::hash(&applied)))
    }

    fn files(&self, vm: &str, uuid: &str, mac: Option<&str>) -> Vec<(&'static str, String)> {
        let meta: Value = json!({
            "instance-id": self.instance_id(uuid, mac),
            "local-hostname": self.hostname.clone().unwrap_or_else(|| host_name_of(vm)),
            "public-keys": self.ssh_keys,
        });
        [self.settings(mac), vec![("meta-data", meta.to_string())]].concat()
    }

    /// A FAT image without a name, open for reading. `mac` is that of the first network card.
    pub(crate) fn seed(&self, vm: &str, uuid: &str, mac: Option<&str>) -> io::Result<File> {
        let image = File::from(memfd_create("seed", MemfdFlags::CLOEXEC)?);
        image.set_len(SEED_BYTES)?;
        fatfs::format_volume(&image, fatfs::FormatVolumeOptions::new().volume_label(*b"CIDATA     "))?;
        io::Seek::rewind(&mut &image)?;
        let volume = fatfs::FileSystem::new(&image, fatfs::FsOptions::new())?;
        for (name, text) in self.files(vm, uuid, mac) {
            let mut file = volume.root_dir().create_file(name)?;
            file.write_all(text.as_bytes()).and_then(|()| file.flush())?;
        }
        volume.unmount()?;
        File::open(format!("/proc/self/fd/{}", image.as_raw_fd()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use csv_resource_api::testbed::properties;
    use std::io::Read;

    const KEY: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";

    fn read(pairs: &[(&str, &str)]) -> Result<CloudInit, String> {
        CloudInit::read(&properties(&[&[(ENABLED, "true")], pairs].concat()), true).map(Option::unwrap)
    }

    fn file(settings: &CloudInit, (vm, uuid): (&str, &str), name: &str) -> String {
        let (mut bytes, mut text) = (Vec::new(), String::new());
        settings.seed(vm, uuid, Some("52:54:00:00:00:01")).unwrap().read_to_end(&mut bytes).unwrap();
        let volume = fatfs::FileSystem::new(io::Cursor::new(bytes), fatfs::FsOptions::new()).unwrap();
        assert_eq!(volume.volume_label(), "CIDATA");
        volume.root_dir().open_file(name).unwrap().read_to_string(&mut text).unwrap();
        text
    }

    fn meta(settings: &CloudInit, of: (&str, &str)) -> Value {
        file(settings, of, "meta-data").parse().unwrap()
    }

    #[test]
    fn root_can_log_in_only_if_it_is_the_user() {
        let vendor = |user| file(&read(&[(USER, user)]).unwrap(), ("web", "u"), "vendor-data");
        assert_eq!(vendor("ops"), "#cloud-config\n{\"user\":{\"name\":\"ops\"}}\n");
        assert!(vendor("root").contains(r#""disable_root":false"#));
    }

    #[test]
    fn the_seed_holds_the_settings_as_text() {
        let settings = read(&[
            (SSH_KEYS, &format!("\u{feff}{KEY} a: \"b\"\r\n\r\n# old\r\nno-pty {KEY}\r\n")),
            (ADDRESS, "10.0.0.5/24, fd00::5/64"),
            (GATEWAY, "fd00::1,10.0.0.1"),
            (DNS, "10.0.0.2,example.org"),
            (USER_DATA, "#!/bin/sh\r\necho 1\r\n"),
        ])
        .unwrap();
        let own = meta(&settings, ("web_1", "u"));
        assert_eq!(own["public-keys"], json!([format!("{KEY} a: \"b\""), format!("no-pty {KEY}")]));
        assert_eq!(own["local-hostname"], "web-1");
        assert_eq!(file(&settings, ("web", "u"), "user-data"), "#!/bin/sh\necho 1\n");
        let network: Value = file(&settings, ("web", "u"), "network-config").parse().unwrap();
        let subnets = json!([
            { "type": "static", "address": "10.0.0.5/24", "gateway": "10.0.0.1", "dns_nameservers": ["10.0.0.2"], "dns_search": ["example.org"] },
            { "type": "static6", "address": "fd00::5/64", "gateway": "fd00::1" },
        ]);
        assert_eq!(network["config"][0]["subnets"], subnets);
    }

    #[test]
    fn a_clone_or_an_edit_is_a_new_instance_and_a_rename_is_not() {
        let id = |pairs, of| meta(&read(pairs).unwrap(), of)["instance-id"].take();
        assert_eq!(id(&[], ("a", "u")), id(&[], ("b", "u")));
        assert_ne!(id(&[], ("a", "u")), id(&[], ("a", "v")));
        assert_ne!(id(&[], ("a", "u")), id(&[(ADDRESS, "10.0.0.5/24")], ("a", "u")));
    }

    #[test]
    fn documents_that_cloud_init_reads_are_accepted() {
        for data in [
            "#cloud-config",
            "#cloud-config\na: 1\na: 2\nruncmd: [\n ls\n]\nb: &x !!binary YQ==\nc: *x\n1: d",
            // YAML 1.2 forbids these two, but cloud-init's parser reads them.
            "#cloud-config\npackages: [\nnginx,\ngit\n]",
            "#cloud-config\nfinal_message: \"two\nlines\"",
            "#cloud-config-archive\n- content: a",
            "## template: jinja\n#cloud-config\n{% if a %}",
        ] {
            read(&[(USER_DATA, data)]).unwrap();
        }
    }

    #[test]
    fn settings_that_a_guest_would_ignore_are_refused() {
        let long = format!("#!{}", "x".repeat(BYTES_MAX - 2));
        assert_eq!(file(&read(&[(USER_DATA, &long)]).unwrap(), ("a", "u"), "user-data").len(), BYTES_MAX + 1);
        for bad in [
            &[(USER_DATA, "packages: [nginx]")][..],
            &[(USER_DATA, &format!("{long}x"))],
            &[(SSH_KEYS, "-----BEGIN OPENSSH PRIVATE KEY-----\nSECRET")],
            &[(SSH_KEYS, &KEY[..KEY.len() - 4])],
            &[(SSH_KEYS, &KEY.replace("ssh-ed25519", "ssh-rsa"))],
            &[(USER_DATA, "#cloud-config\npackages:\n\t- nginx")],
            &[(USER_DATA, "#cloud-config\n- nginx")],
            &[(NETWORK_CONFIG, "version: 2\n  ethernets: {")],
            &[(SSH_KEYS, &format!("# {KEY}"))],
            &[(ADDRESS, "10.0.0.5")],
            &[(GATEWAY, "10.0.0.1")],
            &[(DNS, "10.0.0.300")],
            &[(HOSTNAME, "a b")],
            &[(USER, "a:b")],
            &[(ADDRESS, "10.0.0.5/24"), (NETWORK_CONFIG, "version: 2")],
        ] {
            assert!(!read(bad).unwrap_err().contains("SECRET"));
        }
        assert!(CloudInit::read(&properties(&[(USER, "a")]), true).unwrap_err().contains(ENABLED));
    }
}
