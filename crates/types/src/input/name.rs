//! Names of nodes, volumes, groups and resources.

/// Length limit of a name.
pub const NAME_BYTES_MAX: usize = 64;

/// The rule for all names. The database applies it on every node, so a change needs a feature level.
///
/// # Errors
/// Which part of the rule the name breaks.
pub fn check_name(name: &str, bytes_max: usize) -> Result<(), String> {
    if name.is_empty() || name.len() > bytes_max {
        Err(format!("it must have 1 to {bytes_max} bytes"))
    } else if name.starts_with(['.', '-']) {
        Err("it must not begin with a dot or a dash".to_owned())
    } else if name.contains(|c: char| c == '/' || c == '\\' || c.is_control() || c.is_whitespace()) {
        Err("it must not contain slashes, spaces or control characters".to_owned())
    } else {
        Ok(())
    }
}

/// Checks the name of a volume before its LUN is written. Volumes that exist keep their names.
///
/// # Errors
/// The database would refuse the name, or the volume could not be served under it.
pub fn check_new_volume_name(name: &str) -> Result<(), String> {
    let checked = if name.contains(['%', '"', ';', '#']) {
        Err("it must not contain % \" ; or #, which the SMB export for redirected I/O cannot use".to_owned())
    } else if name == "csvd" {
        Err("its socket would replace that of csvd".to_owned())
    } else {
        check_name(name, NAME_BYTES_MAX)
    };
    checked.map_err(|why| format!("{name:?} is not a valid volume name: {why}; choose another name"))
}

/// The name that `typed` refers to: the exact match, or else the only one that differs in case or surrounding white space.
pub fn find<'a, S: AsRef<str> + ?Sized + 'a>(
    names: impl IntoIterator<Item = &'a S>,
    typed: &str,
) -> Option<&'a str> {
    match *similar(names, typed) {
        [only] => Some(only),
        ref several => several.iter().copied().find(|name| *name == typed),
    }
}

/// Refuses a new name that [`find`] would resolve to another object. An exact duplicate is left to the caller.
///
/// # Errors
/// A `kind` of object has the name in another case.
pub fn check_not_taken<'a>(
    kind: &str,
    names: impl IntoIterator<Item = &'a String>,
    new: &str,
) -> Result<(), String> {
    let similar = similar(names, new);
    match similar.first() {
        Some(other) if !similar.contains(&new) => Err(format!(
            "the name {new:?} is taken: {kind} {other} already exists, and names must differ in more than case"
        )),
        _ => Ok(()),
    }
}

fn similar<'a, S: AsRef<str> + ?Sized + 'a>(
    names: impl IntoIterator<Item = &'a S>,
    typed: &str,
) -> Vec<&'a str> {
    let typed = super::keyword(typed);
    names.into_iter().map(S::as_ref).filter(|name| name.to_lowercase() == typed).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exact_match_wins_and_an_ambiguous_name_matches_nothing() {
        let names = ["data", "Data", "Büro"].map(String::from);
        for (typed, found) in [("Data", Some("Data")), ("DATA", None), ("BÜRO\r", Some("Büro")), ("x", None)]
        {
            assert_eq!(find(&names, typed), found, "{typed}");
        }
        assert!(check_not_taken("volume", &names, "büro").unwrap_err().contains("volume Büro"));
        assert_eq!(check_not_taken("volume", &names, "Data"), Ok(()));
        assert_eq!(check_not_taken("volume", &names, "new"), Ok(()));
    }

    #[test]
    fn volume_names_that_cannot_be_served_are_refused() {
        for name in ["", "My Volume", "-v", ".v", "a\\b", "50%", "a#1", "csvd", &"x".repeat(65)] {
            assert!(check_new_volume_name(name).is_err(), "{name}");
        }
        for name in ["Volume1", "Daten_ä", "a.b", "global", "ssd+hdd"] {
            assert_eq!(check_new_volume_name(name), Ok(()));
        }
    }
}
