//! Virtual machines for the suites: a guest of a kernel and a few programs in memory, which boots in seconds without KVM, and
//! keeps a journal on its disk on the cluster's volume ([`counter`]). The host sees each line after it is durable
//! ([`Console`]), and reads the journal itself from the disk's image ([`Machine::journal`]).
//!
//! Kernel and modules are Debian's (scripts/guest-kernel.sh, kept in `target/tmp/vm-guest`); where they cannot be had the suites
//! are skipped.

pub mod console;
pub mod counter;
pub mod line;

pub use console::{Console, standstill};
pub use line::{Line, What};

use crate::groups;
use crate::lab::{Lab, MOUNT};
use crate::{tools, wait};
use anyhow::{Context as _, ensure};
use csv_cluster::db::NewResource;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// For fetching and unpacking the kernel.
const MAKE_DEADLINE: Duration = Duration::from_secs(600);
const DEADLINE: Duration = Duration::from_secs(60);
/// The guest is smaller than that; less memory is less to send in a live migration.
const MEMORY_MIB: u64 = 128;
/// The guest's disk.
const DISK: &str = "48M";

/// Kernel and initial RAM disk of all guests.
#[derive(Debug, Clone)]
pub struct Guest {
    /// An ELF file, which QEMU starts without a boot loader.
    pub kernel: PathBuf,
    /// The archive with the guest's programs.
    pub initrd: PathBuf,
    cmdline: String,
}

/// The exit status of scripts/guest-kernel.sh if this machine offers no kernel.
const UNAVAILABLE: i32 = 3;

/// Behind the archive of scripts/guest-kernel.sh, so that this /init is the one that counts.
const ARCHIVE: &str = r#"
set -e
dir=$1 initrd=$2 init=$3
shift 3
root=$(mktemp -d "$dir/programs.XXXXXX")
trap 'rm -rf "$root" "$root.all"' EXIT
cp "$init" "$root/init"
cp "${init%/*}/devices.sh" "$root"
chmod +x "$root/init" "$root/devices.sh"
mkdir -p "$root/usr/bin"
for program in "$@"; do
    strip -o "$root/usr/bin/${program##*/}" "$program"
    for lib in $(ldd "$program" | grep -o '/[^ ]*'); do
        mkdir -p "$root$(dirname "$lib")"
        cp -L "$lib" "$root$lib"
    done
done
(cd "$root" && find . | cpio -o -H newc --quiet) | cat "$dir/small.cpio" - >"$root.all"
mv "$root.all" "$initrd"
"#;

impl Guest {
    /// Makes it, quickly when the kernel is there already.
    ///
    /// # Errors
    /// The kernel cannot be had, or a program is missing; with what to do.
    pub fn make() -> anyhow::Result<Guest> {
        Guest::with_programs("init.sh", &[tools::beside("csv-test-counter")?])
    }

    /// A guest that runs `init`, a script in this module's directory, and has `programs` in /usr/bin.
    ///
    /// # Errors
    /// As [`Guest::make`].
    pub fn with_programs(init: &str, programs: &[PathBuf]) -> anyhow::Result<Guest> {
        let dir = tools::target_dir()?.join("tmp/vm-guest");
        let here = Path::new(env!("CARGO_MANIFEST_DIR"));
        let made = wait::run(Command::new(here.join("../scripts/guest-kernel.sh")).arg(&dir), MAKE_DEADLINE)?;
        if made.status.code() == Some(UNAVAILABLE) {
            csv_test_support::because(made.stderr);
        }
        made.ok("scripts/guest-kernel.sh")?;
        let (mut archive, initrd) =
            (Command::new("bash"), dir.join(format!("{init}-{}.cpio", programs.len())));
        archive.args(["-c", ARCHIVE, "bash"]).args([&dir, &initrd, &here.join("src/vmguest").join(init)]);
        wait::run(archive.args(programs), DEADLINE)?
            .ok("the guests' programs cannot be packed (scripts/deps.sh)")?;
        let cmdline = std::fs::read_to_string(dir.join("cmdline"))?.trim().to_owned();
        Ok(Guest { kernel: dir.join("vmlinux"), initrd, cmdline })
    }
}

/// A virtual machine whose guest counts.
#[derive(Debug)]
pub struct Machine {
    guest: Guest,
    name: String,
    /// Its console.
    pub console: Console,
}

impl Machine {
    /// Makes its disk, from a node, and watches its console. It is not started.
    ///
    /// # Errors
    /// The disk cannot be made.
    pub fn make(lab: &Lab, guest: &Guest, node: &str, name: &str) -> anyhow::Result<Machine> {
        let console = Console::watch(&lab.dir().join(format!("{name}.console")))?;
        let machine = Machine { guest: guest.clone(), name: name.to_owned(), console };
        lab.sh(node, &format!("mkfs.ext4 -q -F {} {DISK} && sync {0}", machine.image()))?;
        Ok(machine)
    }

    /// Its name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Path of its disk's image on every node.
    #[must_use]
    pub fn image(&self) -> String {
        format!("{MOUNT}/{}.img", self.name)
    }

    /// Its resource, in a group of its name.
    #[must_use]
    pub fn resource(&self) -> NewResource {
        let properties = [
            ("disk", self.image()),
            ("memory_mib", MEMORY_MIB.to_string()),
            ("accelerator", "tcg".to_owned()),
            ("kernel", self.guest.kernel.display().to_string()),
            ("initrd", self.guest.initrd.display().to_string()),
            ("cmdline", self.guest.cmdline.clone()),
            ("serial", format!("file:{}", self.console.path().display())),
        ];
        let properties = properties.each_ref().map(|(key, value)| (*key, value.as_str()));
        groups::resource(&self.name, &self.name, "VirtualMachine", &properties)
    }

    /// The journal as it is on the disk, and the disk's file system checked. The machine must be off.
    ///
    /// # Errors
    /// The file system has errors; there is no journal.
    pub fn journal(&self, lab: &Lab, node: &str) -> anyhow::Result<Vec<Line>> {
        let image = self.image();
        // Through the page cache of another node's writes: the volume sees to it that this is what is there.
        lab.sh(node, &format!("e2fsck -f -n {image} 2>&1"))?;
        let text = lab.sh(node, &format!("debugfs -R 'cat /journal' {image} 2>/dev/null"))?;
        let lines: Vec<Line> = text.lines().filter_map(Line::parse).collect();
        console::follows(&lines).with_context(|| format!("the journal of {}", self.name))?;
        Ok(lines)
    }

    /// Every line that the guest said to be durable is in the journal. Their number.
    ///
    /// # Errors
    /// One is not.
    pub fn check_durable(&self, journal: &[Line]) -> anyhow::Result<usize> {
        let seen = self.console.seen();
        for seen in &seen {
            let there = usize::try_from(seen.line.number).ok().and_then(|number| journal.get(number - 1));
            ensure!(
                there == Some(&seen.line),
                "{} had synced \"{}\", and its disk has {there:?}",
                self.name,
                seen.line
            );
        }
        Ok(seen.len())
    }
}
