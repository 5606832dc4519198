//! Values of the property `vnc`.

/// The stored form of `vnc=socket`: a screen that is only a socket in the VM's run directory.
///
/// Earlier releases would refuse to start or receive a VM with a new keyword. They read this value as `unix:PATH`, build the same
/// hardware and socket, and add an unused link at the path.
pub const PRIVATE_SOCKET: &str = "unix:/run/csv-vnc-auto";

/// Display 0 is TCP port 5900.
const DISPLAY_MAX: u16 = u16::MAX - 5900;

/// Refuses a value that can never work. Applied when properties are set, so a running VM that has such a value pending is unaffected.
pub(super) fn check(vnc: &str) -> Result<(), String> {
    let valid = match vnc.strip_prefix("unix:") {
        Some(path) => !path.is_empty() && !path.ends_with('/'),
        None => is_display(vnc),
    };
    if valid { Ok(()) } else { Err(refusal(vnc)) }
}

pub(super) fn refusal(vnc: &str) -> String {
    format!(
        "vnc takes socket, none, unix:PATH or ADDRESS:DISPLAY with a display from 0 to {DISPLAY_MAX}, \
         such as 127.0.0.1:1, not {vnc:?}"
    )
}

fn is_display(vnc: &str) -> bool {
    let (address, options) = vnc.split_once(',').unwrap_or((vnc, ""));
    let Some((host, display)) = address.rsplit_once(':') else { return false };
    // A reverse connection names a port instead of a display.
    let max = if options.contains("reverse") { u16::MAX } else { DISPLAY_MAX };
    host.chars().all(|char| char.is_ascii_alphanumeric() || ".-_:[]%".contains(char))
        && display.parse::<u16>().is_ok_and(|display| display <= max)
}

#[cfg(test)]
mod tests {
    use super::super::{VirtualMachine, config::Config};
    use csv_resource_api::api::ResourceType;
    use csv_resource_api::testbed::properties;

    #[test]
    fn values_that_cannot_work_are_refused_when_set() {
        let with = |vnc: &str| properties(&[("disk", "/a"), ("vnc", vnc)]);
        for good in ["none", ":1", "[::1]:0,share=ignore", "host:59635", "unix:/run/s"] {
            assert_eq!(VirtualMachine.check(&with(good)), Ok(()));
        }
        for bad in ["foo:bar", "host:", ":-1", ":59636", "vnc://host:1", "unix:", "unix:/run/"] {
            assert!(VirtualMachine.check(&with(bad)).unwrap_err().contains(bad));
            assert!(Config::read(&with(bad)).is_ok(), "a stored value must not fail a running VM");
        }
    }

    #[test]
    fn the_private_socket_needs_no_link_and_no_password() {
        let config = Config::read(&properties(&[("disk", "/a"), ("vnc", super::PRIVATE_SOCKET)])).unwrap();
        assert!(config.screen_socket().is_some() && config.screen_link().is_none() && !config.locks_screen());
    }
}
