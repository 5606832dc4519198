//! UEFI firmware: its code, which all machines share, and its variables, which belong to one machine.

use super::config::{Config, Firmware};
use csv_resource_api::api::{EventLevel, Failure};
use rustix::fs::{Mode, OFlags};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

/// Where distributions have OVMF's code.
const CODE: [&str; 4] = [
    "/usr/share/OVMF/OVMF_CODE_4M.fd",
    "/usr/share/OVMF/OVMF_CODE.fd",
    "/usr/share/edk2/ovmf/OVMF_CODE.fd",
    "/usr/share/edk2/x64/OVMF_CODE.4m.fd",
];

/// Files of a machine's firmware.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Files {
    pub(crate) code: PathBuf,
    pub(crate) variables: PathBuf,
}

/// The files; `None` for the BIOS, which QEMU has.
pub(crate) fn find(config: &Config) -> Result<Option<Files>, Failure> {
    let code = match &config.firmware {
        Firmware::Bios => return Ok(None),
        Firmware::Image(path) => path.clone(),
        Firmware::Uefi => {
            let there = CODE.iter().map(PathBuf::from).find(|path| path.is_file());
            there.ok_or_else(|| {
                Failure::NotHere(
                    "UEFI firmware was not found on this node; install the package ovmf, or set firmware to its path".into(),
                )
            })?
        }
    };
    let variables = config.nvram_path().ok_or_else(|| {
        Failure::Config(
            "firmware needs nvram because the VM has no disk to store the UEFI variables next to".into(),
        )
    })?;
    Ok(Some(Files { code, variables }))
}

/// The files, open as QEMU is to have them.
#[derive(Debug)]
pub(crate) struct Opened {
    pub(crate) files: Files,
    pub(crate) code: OwnedFd,
    /// Past the page cache, since the machine may go on at another node.
    pub(crate) variables: OwnedFd,
    /// An event, if the variables had to be created.
    pub(crate) created: Option<(EventLevel, String)>,
}

impl Files {
    /// Opens them. Creates missing variables, from the first of the `previous` files that exists.
    pub(crate) fn open(self, previous: &[PathBuf]) -> Result<Opened, Failure> {
        let created = self.prepare(previous)?;
        let open = |path: &Path, flags| {
            rustix::fs::open(path, flags | OFlags::CLOEXEC, Mode::empty()).map_err(|errno| {
                Failure::NotHere(format!("the firmware file {} cannot be opened: {errno}", path.display()))
            })
        };
        let code = open(&self.code, OFlags::RDONLY)?;
        let variables = open(&self.variables, OFlags::RDWR | OFlags::DIRECT)?;
        Ok(Opened { files: self, code, variables, created })
    }

    /// Creates missing variables, and returns the event that reports it.
    fn prepare(&self, previous: &[PathBuf]) -> Result<Option<(EventLevel, String)>, Failure> {
        if !self.code.is_file() {
            return Err(Failure::NotHere(format!(
                "the firmware {} was not found on this node",
                self.code.display()
            )));
        }
        if exists(&self.variables)? {
            return Ok(None);
        }
        let shown = self.variables.display();
        let create = |from: &Path| {
            copy(from, &self.variables).map_err(|error| {
                Failure::new(format!(
                    "the UEFI variables {shown} cannot be created from {}: {error}",
                    from.display()
                ))
            })
        };
        for path in previous {
            if exists(path)? {
                create(path)?;
                let text = format!("the UEFI variables were copied from {} to {shown}", path.display());
                return Ok(Some((EventLevel::Info, text)));
            }
        }
        let name = self.code.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let template = self.code.with_file_name(name.replace("CODE", "VARS"));
        if template == self.code || !template.is_file() {
            return Err(Failure::Config(format!(
                "the UEFI variables {} do not exist, and there is no template next to {}; create the file",
                self.variables.display(),
                self.code.display()
            )));
        }
        create(&template)?;
        let text = format!(
            "the UEFI variables {shown} did not exist and were created with default values; unless this is the guest's first \
             start, its boot entries and keys are missing: stop it, and restore that file or set nvram to its path"
        );
        Ok(Some((EventLevel::Warning, text)))
    }
}

/// An I/O error must not count as a missing file, which would be replaced.
fn exists(path: &Path) -> Result<bool, Failure> {
    path.try_exists().map_err(|error| {
        Failure::new(format!("the UEFI variables {} cannot be read: {error}", path.display()))
    })
}

/// Whole or not at all.
fn copy(from: &Path, to: &Path) -> std::io::Result<()> {
    let mode = std::os::unix::fs::MetadataExt::mode(&from.metadata()?);
    csv_sys::replace::durably(to, std::fs::read(from)?, mode & 0o777)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_made_once_from_the_template() {
        let dir = tempfile::tempdir().unwrap();
        let code = dir.path().join("X_CODE.fd");
        let files = Files { code: code.clone(), variables: dir.path().join("vm.nvram") };
        assert!(matches!(files.prepare(&[]), Err(Failure::NotHere(_))));
        std::fs::write(&code, b"code").unwrap();
        assert!(matches!(files.prepare(&[]), Err(Failure::Config(_))));
        std::fs::write(dir.path().join("X_VARS.fd"), b"empty").unwrap();
        assert!(matches!(files.prepare(&[]), Ok(Some((EventLevel::Warning, _)))));
        std::fs::write(&files.variables, b"of the guest").unwrap();
        assert_eq!(files.prepare(&[]), Ok(None));
        assert_eq!(std::fs::read(&files.variables).unwrap(), b"of the guest");

        let moved = Files { code, variables: dir.path().join("other.nvram") };
        let previous = [dir.path().join("never-started.nvram"), files.variables];
        assert!(matches!(moved.prepare(&previous), Ok(Some((EventLevel::Info, _)))));
        assert_eq!(std::fs::read(&moved.variables).unwrap(), b"of the guest");
    }
}
