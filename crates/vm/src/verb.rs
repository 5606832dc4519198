//! The verbs of both types of VM. They travel between processes and releases by name.

use csv_resource_api::api::Failure;

macro_rules! verbs {
    ($($(#[$doc:meta])* $verb:ident $name:literal $help:literal;)*) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Verb {
            $($(#[$doc])* $verb,)*
        }

        /// In the order of the variants.
        const ALL: &[(Verb, &str, &str)] = &[$((Verb::$verb, $name, $help),)*];
    };
}

verbs! {
    /// Replies with [`crate::reply::GuestStatus`].
    Status "status" "show the VM's state and hardware: {}";
    Stats "stats" "show CPU time, memory, disk and network I/O, and IP addresses: {brief}";
    Pause "pause" "pause the guest's CPUs; the resource stays online: {}";
    Resume "resume" "resume a paused guest: {}";
    Reset "reset" "reset the guest: {}";
    Powerdown "powerdown" "press the power button once: {}";
    Start "start" "restart a guest that shut itself down (on_guest_shutdown=stay): {}";
    Shutdown "shutdown" "make the next offline shut the guest down, overriding offline_action: {}";
    Save "save" "make the next offline save the guest: {}";
    Kill "kill" "make the next offline power off the guest immediately: {}";
    GiveBack "give-back" "return the domain to libvirt; the next offline, if within a minute, leaves the guest running: {}";
    PingAgent "ping-agent" "fail unless the guest agent responds: {}";
    /// Replies with [`crate::reply::Freezing`]. A caller that names itself as `holder` repeats it while the reply is pending.
    Freeze "freeze" "freeze the guest's file systems through its agent, for up to 60 s: {holder}";
    /// Replies with [`crate::reply::Thawing`].
    Thaw "thaw" "thaw the guest's file systems: {holder}";
    /// Takes a [`crate::devices::Change`], and replies with [`crate::reply::DeviceChanged`].
    ChangeDevice "change-device" "apply a change of `csvctl vm` to the running guest: {change, ..}";
    /// Takes a [`crate::devices::Growth`].
    GrowDisk "grow-disk" "grow a disk and notify the guest: {disk, size_bytes}";
    /// Takes a [`crate::disk_move::Step`].
    MoveDisk "move-disk" "one step of `csvctl vm move-disk`; step=stop ends a move that is stuck: {step, id}";
    DiscardSaved "discard-saved" "discard the saved state, so that the next start is a cold boot: {}";
    Screendump "screendump" "write a screenshot (PPM; needs vnc): {path}";
    Qmp "qmp" "run a QEMU monitor (QMP) command unchanged: {execute, arguments}";
    Incoming "incoming" "live migration target: wait for the guest: {listen, hardware, tls, channels}";
    Migrate "migrate" "source: send the guest: {uri, tls, key, tls_hostname, bandwidth_mib, downtime_ms, channels, timeout_s}";
    Arrived "arrived" "target: wait for the guest to arrive, then resume it: {wait_ms, paused}";
    Hold "hold" "source: confirm that the migration of the sent guest is still in progress: {}";
    TakeBack "take-back" "source: resume a sent guest locally if it was not resumed on any node: {}";
    Migrated "migrated" "source: clean up after a guest that now runs on another node: {}";
    CancelIncoming "cancel-incoming" "target: stop waiting for the guest: {}";
    Paths "paths" "list the sockets and files of the running VM: {}";
}

impl Verb {
    #[must_use]
    pub fn name(self) -> &'static str {
        ALL[self as usize].1
    }

    #[must_use]
    pub fn named(name: &str) -> Option<Verb> {
        ALL.iter().find(|row| row.1 == name).map(|row| row.0)
    }

    /// The others first complete a disk move whose switch was interrupted.
    pub(crate) fn ignores_disks(self) -> bool {
        matches!(self, Verb::Status | Verb::Stats | Verb::Paths | Verb::Kill | Verb::PingAgent)
    }
}

impl std::fmt::Display for Verb {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}

/// How the verbs of one type differ from the list.
pub(crate) struct Verbs {
    /// The subject of an error.
    pub(crate) owner: &'static str,
    pub(crate) lacks: &'static [Verb],
    pub(crate) own_help: &'static [(Verb, &'static str)],
}

impl Verbs {
    /// Each name with its help.
    pub(crate) fn described(&self) -> impl Iterator<Item = (String, String)> {
        ALL.iter().filter(|row| !self.lacks.contains(&row.0)).map(|&(verb, name, help)| {
            let own = self.own_help.iter().find(|own| own.0 == verb);
            (name.to_owned(), own.map_or(help, |own| own.1).to_owned())
        })
    }

    pub(crate) fn unsupported(&self, name: &str) -> Failure {
        let known = Vec::from_iter(self.described().map(|(name, _)| name)).join(", ");
        Failure::Unsupported(format!("{} does not support \"{name}\"; supported verbs: {known}", self.owner))
    }
}
