//! Converts properties as users type them to the form that is stored, and that resource hosts of every release read.
//!
//! What is not understood stays as it is, for [`crate::api::check_properties`] to refuse.

use crate::api::{Form, TypeInfo};
use csv_types::input::{self, Unit};
use csv_vm::qemu;

/// The name of the property that `typed` refers to.
#[must_use]
pub fn name(info: &TypeInfo, typed: &str) -> String {
    let is_known = |name: &String| info.properties.iter().any(|known| known.names(name));
    [typed.to_owned(), input::keyword(typed)].into_iter().find(is_known).unwrap_or_else(|| typed.to_owned())
}

/// The stored form of a value.
///
/// # Errors
/// The property is a size or duration, and the value is not.
pub fn value(info: &TypeInfo, name: &str, typed: &str) -> Result<String, String> {
    let Some(property) = info.properties.iter().find(|known| known.names(name)) else {
        return Ok(typed.to_owned());
    };
    let converted = match (&property.form, Unit::of_key(name)) {
        (Form::Number { .. }, Some(unit)) => Some(
            unit.parse::<u64>(typed).map_err(|why| format!("{name} cannot be {typed:?}: {why}"))?.to_string(),
        ),
        (Form::Number { .. } | Form::Address | Form::AddressWithPrefix, _) => {
            Some(input::trim(typed).to_owned())
        }
        (Form::Bool, _) => input::switch(typed).ok().map(|on| on.to_string()),
        (Form::Words(words), _) => input::find(words, typed).map(str::to_owned),
        (Form::Text, _) if info.name == csv_types::groups::MACHINE => of_vm(&property.name, typed),
        (Form::Text | Form::Path, _) => None,
    };
    Ok(converted.unwrap_or_else(|| typed.to_owned()))
}

/// The text properties of a VM that contain keywords.
fn of_vm(property: &str, typed: &str) -> Option<String> {
    match property {
        "vnc" if input::keyword(typed) == "socket" => Some(qemu::PRIVATE_SOCKET.to_owned()),
        "firmware" | "serial" | "vnc" => {
            input::find(["bios", "uefi", "socket", "none"], typed).map(str::to_owned)
        }
        "machine" => Some(input::trim(typed).to_ascii_lowercase()),
        "disk" | "nic" => {
            let mut parts = qemu::split_commas(typed).into_iter();
            let first =
                parts.next().map(|first| if property == "nic" { input::keyword(&first) } else { first });
            let parts = first.into_iter().chain(parts.map(|part| device_option(&part).unwrap_or(part)));
            Some(parts.map(|part| part.replace(',', ",,")).collect::<Vec<_>>().join(","))
        }
        _ => None,
    }
}

fn device_option(typed: &str) -> Option<String> {
    let (key, value) = typed.split_once('=')?;
    let key = input::keyword(key);
    let value = match (key.as_str(), input::switch(value)) {
        ("mac", _) => input::mac_address(value)?,
        ("readonly", Ok(true)) => "on".to_owned(),
        ("readonly" | "attach", Ok(false)) => "off".to_owned(),
        ("format" | "bus" | "attach", _) => input::keyword(value),
        _ => value.trim().to_owned(),
    };
    Some(format!("{key}={value}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keywords_and_units_are_converted_and_other_text_stays() {
        let info = crate::types::find("VirtualMachine", None).unwrap().info();
        for (key, typed, stored) in [
            ("memory_mib", "4 GB", "4096"),
            ("shutdown_timeout_s", "5min", "300"),
            ("guest_agent", "Yes", "true"),
            ("machine", "Q35", "q35"),
            ("firmware", "UEFI", "uefi"),
            ("firmware", "/OVMF.fd", "/OVMF.fd"),
            ("nic1", "TAP, Bridge=LAN,mac=00-15-5D-01-02-03", "tap,bridge=LAN,mac=00:15:5D:01:02:03"),
            ("disk", "/V/A,,Bus=X.img,Bus=SATA,readonly=true", "/V/A,,Bus=X.img,bus=sata,readonly=on"),
            ("vnc_password", " None ", " None "),
        ] {
            assert_eq!(value(&info, key, typed).unwrap(), stored);
            assert_eq!(value(&info, key, stored).unwrap(), stored);
        }
        assert_eq!([name(&info, "Disk2"), name(&info, "Other")], ["disk2", "Other"]);
        assert!(value(&info, "memory_mib", "much").unwrap_err().contains("memory_mib"));
    }

    #[test]
    fn the_keyword_socket_is_the_private_socket() {
        let info = crate::types::find("VirtualMachine", None).unwrap().info();
        assert_eq!(value(&info, "vnc", "Socket").unwrap(), qemu::PRIVATE_SOCKET);
    }
}
