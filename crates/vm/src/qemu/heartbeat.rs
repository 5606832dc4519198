//! A built-in VM's part in [`crate::agent`]: its heartbeat, and what QEMU knows about the agent.

use super::agent::Socket;
use super::machine::Machine;
use csv_resource_api::api::Failure;
use serde_json::json;
use std::time::Instant;

/// The ID of the agent's character device in QEMU.
pub(super) const CHARDEV: &str = "agent0";

impl Machine {
    pub(super) fn agent_socket(&self) -> Socket {
        Socket { path: self.place.agent(), is_responsive: self.agent.is_responsive() }
    }

    /// Takes note of the resets and pauses that QEMU has reported.
    pub(super) fn follow_guest(&mut self) {
        let news = self.running.as_ref().map(|running| running.watch.take_news()).unwrap_or_default();
        if news.was_reset {
            self.agent.forget();
        } else if news.has_resumed {
            self.agent.note_pause();
        }
    }

    /// Checks the agent of a guest that runs.
    pub(super) fn hear_agent(&mut self) -> Result<(), Failure> {
        if !self.config.guest_agent {
            return Ok(());
        }
        self.follow_guest();
        let socket = self.agent_socket();
        let answer = (!self.agent.may_be_frozen()).then(|| socket.ping());
        let Some(Err(why)) = answer else {
            self.agent.tend(&socket, Instant::now());
            answer.inspect(|_| self.agent.note_answer());
            return Ok(());
        };
        let Some(silence) = self.agent.silence() else { return Ok(()) };
        if self.is_port_closed() {
            self.agent.note_absence();
        } else if self.is_storage_blocked() {
            self.agent.excuse_silence();
        } else if silence >= self.config.agent_timeout {
            return Err(Failure::new(format!(
                "the guest agent has been silent for {} s ({why}); the guest is considered hung",
                silence.as_secs()
            )));
        }
        Ok(())
    }

    /// A guest that closes the port, because it stops the agent or reboots, is alive. One that hangs leaves it open.
    fn is_port_closed(&self) -> bool {
        let devices =
            self.running().and_then(|running| running.ask("query-chardev", json!({}))).unwrap_or_default();
        let mut devices = devices.as_array().into_iter().flatten();
        devices.any(|device| device["label"] == CHARDEV && device["frontend-open"] == false)
    }

    /// Thaws a guest that is about to stop, and waits for that up to its shutdown timeout.
    pub(super) fn thaw_for_offline(&mut self) {
        self.follow_guest();
        let (socket, until, context) =
            (self.agent_socket(), Instant::now() + self.config.shutdown_timeout, &self.context);
        let is_running =
            || self.running.as_ref().is_some_and(|running| running.status().is_ok_and(|is| is == "running"));
        self.agent.release(&socket, || {
            context.progress("waiting for the guest to thaw");
            Instant::now() < until && !context.cancelled() && is_running()
        });
    }
}
