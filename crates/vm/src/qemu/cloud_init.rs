//! The cloud-init settings of a built-in VM, and the seed from which its guest reads them (the data source NoCloud).
//!
//! The seed is built in memory at each start, and depends only on the properties and the VM's identity. It therefore needs no file
//! that clones, backups and replicas would have to carry, and both ends of a migration build the same.
//!
//! [`check_edit`] refuses the files that a guest would drop. It applies to what a user enters, and not to what is stored, so that every
//! VM can still be started, edited and restored.

#[cfg(test)]
mod differential;
mod fault;
mod jinja;
mod keys;
mod mime;
pub(super) mod network;
#[cfg(test)]
mod samples;
mod user_data;
mod yaml;

use super::cloud_copy::Mark;
use crate::stable;
use csv_resource_api::api::{Form, Property, address_with_prefix};
use csv_resource_api::settings::{Properties, flag, list, optional, text};
use csv_types::input;
use fault::Fault;
use rustix::fs::{MemfdFlags, memfd_create};
use serde_json::{Value, json};
use std::fs::File;
use std::io::{self, Write};
use std::net::IpAddr;
use std::os::fd::AsRawFd;
pub use user_data::compressed_user_data;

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
const NO_USER_DATA: &str = "#cloud-config\n{}\n";
/// Groups that distributions have without a user of that name. useradd refuses such a name unless it is told to use the group.
const SYSTEM_GROUPS: &str = "adm admin audio cdrom crontab dialout dip disk docker fax floppy input kmem kvm libvirt lock lpadmin \
    lxd mem netdev operator plugdev render sasl sgx shadow src ssh staff sudo tape tty users utmp video voice wheel";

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
        setting(
            USER_DATA,
            "user data, such as a #cloud-config document or a script, or a gzip file in base64",
        ),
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
    ssh_keys: Option<String>,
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
fn unix_text(typed: &str) -> String {
    let text = typed.trim_start_matches('\u{feff}').replace("\r\n", "\n");
    if text.trim().contains('\n') { text } else { text.replace('\r', "\n") }
}

/// The form of a file that the instance ID depends on. A change of this function would make guests repeat their first boot.
fn hashed_form(typed: &str) -> String {
    format!("{}\n", typed.trim().trim_start_matches('\u{feff}').replace("\r\n", "\n"))
}

fn check_user(name: &str) -> Result<(), Fault> {
    let is_valid = !name.starts_with('-') && name.contains(|c: char| !c.is_ascii_digit() && c != '.');
    is_valid
        .then_some(())
        .ok_or_else(|| Fault::new("useradd takes no name that is a number or starts with a hyphen"))
}

/// Checks the settings that a user has changed from `before` to `after`. For a new VM, `before` is empty.
///
/// # Errors
/// The guest would drop one of them.
pub fn check_edit(before: &Properties, after: &Properties) -> Result<(), String> {
    // The names are as they were typed.
    let named = |name: &'static str| after.iter().filter(move |(key, _)| input::keyword(key) == name);
    let is_windows = named("os").any(|(_, os)| input::keyword(os) == "windows");
    let is_switched_on =
        !flag(before, ENABLED, false) && named(ENABLED).any(|(_, on)| input::switch(on) == Ok(true));
    for name in [USER, SSH_KEYS, NETWORK_CONFIG, USER_DATA] {
        for (_, typed) in named(name).filter(|(_, typed)| is_switched_on || before.get(name) != Some(typed)) {
            let checked = match name {
                _ if typed.trim().is_empty() => Ok(()),
                USER => check_user(typed.trim()),
                SSH_KEYS => keys::check(typed),
                NETWORK_CONFIG => network::check(typed),
                _ => user_data::check(typed, is_windows),
            };
            checked.map_err(|fault| format!("the guest would ignore {name}: {fault}"))?;
        }
    }
    Ok(())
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
                "the cloud-init settings have more than {BYTES_MAX} bytes; compress the user data with gzip, or let it #include the rest"
            ));
        }
        let file = |name| text(properties, name).and(properties.get(name)).cloned();
        let settings = CloudInit {
            hostname: text(properties, HOSTNAME).map(str::to_owned),
            user: text(properties, USER).map(str::to_owned),
            ssh_keys: file(SSH_KEYS),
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
            network_config: file(NETWORK_CONFIG),
            user_data: file(USER_DATA),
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
        let has_address =
            |gateway: &IpAddr| self.addresses.iter().any(|(own, _)| own.is_ipv4() == gateway.is_ipv4());
        let wrong = if !self.hostname.iter().all(|name| is_host_name(name)) {
            format!("{HOSTNAME} takes letters, digits, hyphens and dots")
        } else if !self.user.iter().all(is_user) {
            format!("{USER} takes up to 32 letters, digits and \"-_.\"")
        } else if !self.gateways.iter().all(has_address) {
            format!("{GATEWAY} needs an address of the same family in {ADDRESS}")
        } else if has_network && self.network_config.is_some() {
            format!("{NETWORK_CONFIG} replaces {ADDRESS}, {GATEWAY} and {DNS}; remove it or them")
        } else if has_network && !has_nic {
            format!(
                "an address or name server ({ADDRESS}, {DNS}) needs a network card; give the VM or its template one"
            )
        } else {
            return Ok(());
        };
        Err(wrong)
    }

    /// The addresses and name servers in version 1 of the format, which every distribution can apply.
    fn network(&self, mac: Option<&str>) -> Option<String> {
        if self.addresses.is_empty() && self.dns.is_empty() {
            return None;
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

    /// User data overrides it. JSON is YAML too, and keeps every setting a string.
    fn vendor_data(&self, more: &Value) -> String {
        let mut vendor = self.copy.vendor_data();
        vendor.extend(self.user.as_ref().map(|name| ("user".to_owned(), json!({ "name": name }))));
        vendor.extend(more.as_object().cloned().unwrap_or_default());
        format!("#cloud-config\n{}\n", Value::Object(vendor))
    }

    /// What the guest needs besides the user's name, so that the user can log in.
    fn login(&self) -> Value {
        match self.user.as_deref() {
            // By default, root's keys only print that another user is to log in.
            Some("root") => json!({ "disable_root": false }),
            // Other names do not get this key, because cloud-init creates a missing group only if the image lists further groups.
            Some(name) if SYSTEM_GROUPS.split(' ').any(|group| group == name) => {
                json!({ "user": { "name": name, "primary_group": name } })
            }
            Some(_) | None => Value::Null,
        }
    }

    /// cloud-init applies settings only to a new instance, but the host name at each boot.
    pub(super) fn instance_id(&self, uuid: &str, mac: Option<&str>) -> String {
        let user_data = self.user_data.as_deref().map_or(NO_USER_DATA.to_owned(), hashed_form);
        let network = self.network_config.as_deref().map(hashed_form).or_else(|| self.network(mac));
        let (vendor, keys) =
            (self.vendor_data(&Value::Null), hashed_form(self.ssh_keys.as_deref().unwrap_or_default()));
        let keys = keys.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
        let applied =
            Vec::from_iter([user_data.as_str(), &vendor].into_iter().chain(network.as_deref()).chain(keys));
        self.copy.instance.clone().unwrap_or_else(|| format!("{uuid}-{:016x}", stable::hash(&applied)))
    }

    /// The name and contents of each file. Without a network configuration, cloud-init uses DHCP.
    fn files(&self, vm: &str, uuid: &str, mac: Option<&str>) -> io::Result<Vec<(&'static str, String)>> {
        let meta: Value = json!({
            "instance-id": self.instance_id(uuid, mac),
            "local-hostname": self.hostname.clone().unwrap_or_else(|| host_name_of(vm)),
            "public-keys": Vec::from_iter(self.ssh_keys.iter().flat_map(|text| keys::lines(text))),
        });
        let user_data = user_data::for_guest(self.user_data.as_deref().unwrap_or(NO_USER_DATA));
        let mut files = vec![
            ("user-data", user_data.map_err(|fault| io::Error::other(format!("{USER_DATA}: {fault}")))?),
            ("vendor-data", self.vendor_data(&self.login())),
        ];
        let network = self.network_config.as_deref().map(network::unindented).or_else(|| self.network(mac));
        files.extend(network.map(|network| ("network-config", network)));
        files.push(("meta-data", meta.to_string()));
        Ok(files)
    }

    /// A FAT image without a name, open for reading. `mac` is that of the first network card.
    pub(crate) fn seed(&self, vm: &str, uuid: &str, mac: Option<&str>) -> io::Result<File> {
        let image = File::from(memfd_create("seed", MemfdFlags::CLOEXEC)?);
        image.set_len(SEED_BYTES)?;
        fatfs::format_volume(&image, fatfs::FormatVolumeOptions::new().volume_label(*b"CIDATA     "))?;
        io::Seek::rewind(&mut &image)?;
        let volume = fatfs::FileSystem::new(&image, fatfs::FsOptions::new())?;
        for (name, text) in self.files(vm, uuid, mac)? {
            let mut file = volume.root_dir().create_file(name)?;
            file.write_all(text.as_bytes()).and_then(|()| file.flush())?;
        }
        volume.unmount()?;
        File::open(format!("/proc/self/fd/{}", image.as_raw_fd()))
    }
}

#[cfg(test)]
mod tests {
    use super::samples::{KEY, compressed};
    use super::*;
    use csv_resource_api::testbed::properties;
    use std::io::Read;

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
        let admin = json!({ "user": { "name": "admin", "primary_group": "admin" } });
        assert_eq!(vendor("admin"), format!("#cloud-config\n{admin}\n"));
        assert!(vendor("root").contains(r#""disable_root":false"#));
    }

    #[test]
    fn the_seed_holds_the_settings_as_text() {
        let settings = read(&[
            (SSH_KEYS, &format!("\u{feff}{KEY} a: \"b\"\r\n\r\n# old\rno-pty {KEY}\r\n")),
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
    fn the_instance_of_stored_settings_never_changes() {
        let keys = format!("{KEY}\r{KEY}\n# old");
        let pairs = [
            (USER, "admin"),
            (SSH_KEYS, &keys),
            (USER_DATA, "#!\r\n"),
            (NETWORK_CONFIG, " network:\n  version: 2"),
        ];
        let applied = [
            "#!\n",
            "#cloud-config\n{\"user\":{\"name\":\"admin\"}}\n",
            "network:\n  version: 2\n",
            &format!("{KEY}\r{KEY}"),
        ];
        assert_eq!(
            read(&pairs).unwrap().instance_id("u", None),
            format!("u-{:016x}", stable::hash(&applied))
        );
    }

    #[test]
    fn the_guest_gets_plain_text_without_indentation() {
        let script = format!("#!{}", "x".repeat(user_data::BYTES_MAX - 2));
        let pairs = [
            (USER_DATA, compressed(&script)),
            (NETWORK_CONFIG, "  version: 2\r  ethernets:\r    a: {}\r".into()),
        ];
        let settings = read(&pairs.each_ref().map(|(name, value)| (*name, value.as_str()))).unwrap();
        assert!(file(&settings, ("a", "u"), "user-data") == script + "\n");
        assert_eq!(file(&settings, ("a", "u"), "network-config"), "version: 2\nethernets:\n  a: {}\n");
    }

    #[test]
    fn a_stored_file_is_checked_only_when_it_is_changed_or_switched_on() {
        let stored = properties(&[(ENABLED, "true"), (USER_DATA, "#cloud-config\na:\tb")]);
        CloudInit::read(&stored, true).unwrap();
        let with = |name, value| {
            Properties::from_iter(stored.clone().into_iter().chain(properties(&[(name, value)])))
        };
        check_edit(&stored, &with("cpus", "2")).unwrap();
        check_edit(&stored, &with("Cloud_User_Data", "#cloud-config\na:\tc")).unwrap_err();
        check_edit(&stored, &with(USER, "1000")).unwrap_err();
        check_edit(&with(ENABLED, "false"), &stored).unwrap_err();
    }

    #[test]
    fn settings_that_a_guest_would_ignore_are_refused() {
        let long = format!("#!{}", "x".repeat(BYTES_MAX - 2));
        assert_eq!(file(&read(&[(USER_DATA, &long)]).unwrap(), ("a", "u"), "user-data").len(), BYTES_MAX + 1);
        for bad in [
            &[(USER_DATA, format!("{long}x").as_str())][..],
            &[(ADDRESS, "10.0.0.5")],
            &[(GATEWAY, "10.0.0.1")],
            &[(DNS, "10.0.0.300")],
            &[(HOSTNAME, "a b")],
            &[(USER, "a:b")],
            &[(ADDRESS, "10.0.0.5/24"), (NETWORK_CONFIG, "version: 2")],
        ] {
            read(bad).unwrap_err();
        }
        assert!(CloudInit::read(&properties(&[(USER, "a")]), true).unwrap_err().contains(ENABLED));
    }
}
