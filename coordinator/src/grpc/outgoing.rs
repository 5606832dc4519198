//! The sending end of a stream, on which what nobody waits for travels with the next message.
//!
//! A message of its own wakes a thread at both ends and goes through TLS, HTTP/2 and TCP, which costs more than most calls do. So
//! one that is in no hurry is held back, and keeps its place in the order.

use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio_stream::wrappers::UnboundedReceiverStream;

/// A message is held back for no longer.
const HOLD: Duration = Duration::from_millis(10);
/// So many messages are worth a packet.
const HELD_MAX: usize = 64;

/// See the module. The queue behind it has no bound of its own: its users bound what they have under way.
#[derive(Debug)]
pub struct Outgoing<T> {
    state: Arc<Mutex<State<T>>>,
    runtime: Handle,
}

#[derive(Debug)]
struct State<T> {
    /// It is `None` when the stream was closed.
    sender: Option<UnboundedSender<T>>,
    held: Vec<T>,
    /// A task is going to send what is held.
    is_timed: bool,
}

impl<T> State<T> {
    fn flush(&mut self) {
        for message in self.held.drain(..) {
            // Whoever reads the other direction learns that the stream has ended.
            let _sent = self.sender.as_ref().map(|sender| sender.send(message));
        }
    }
}

impl<T: Send + 'static> Outgoing<T> {
    /// Makes one, with the stream that gives its messages out.
    ///
    /// # Panics
    /// Outside a runtime of tokio.
    #[must_use]
    pub fn new() -> (Outgoing<T>, UnboundedReceiverStream<T>) {
        let (sender, receiver) = unbounded_channel();
        let state = State { sender: Some(sender), held: Vec::new(), is_timed: false };
        (Outgoing { state: Arc::new(Mutex::new(state)), runtime: Handle::current() }, receiver.into())
    }

    /// Sends a message now, behind those that were held back.
    pub fn send(&self, message: T) {
        let mut state = self.state.lock();
        state.held.push(message);
        state.flush();
    }

    /// Sends a message with the next one, or by itself within 10 ms.
    pub fn send_soon(&self, message: T) {
        let mut state = self.state.lock();
        state.held.push(message);
        if state.held.len() >= HELD_MAX {
            state.flush();
        } else if !std::mem::replace(&mut state.is_timed, true) {
            let state = self.state.clone();
            self.runtime.spawn(async move {
                tokio::time::sleep(HOLD).await;
                let mut state = state.lock();
                state.is_timed = false;
                state.flush();
            });
        }
    }

    /// Ends the stream behind all that was given to it.
    pub fn close(&self) {
        let mut state = self.state.lock();
        state.flush();
        state.sender = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio_stream::StreamExt;

    #[tokio::test]
    async fn what_is_held_back_keeps_its_place_and_goes_by_itself_in_the_end() {
        let (out, mut stream) = Outgoing::new();
        out.send_soon(1);
        assert!(stream.as_ref().is_empty());
        out.send(2);
        assert_eq!(stream.as_ref().len(), 2);
        assert_eq!((stream.next().await, stream.next().await), (Some(1), Some(2)));
        for alone in [3, 4] {
            out.send_soon(alone);
            assert_eq!(stream.next().await, Some(alone));
        }
        out.send_soon(5);
        out.close();
        out.send(6);
        assert_eq!(stream.collect::<Vec<_>>().await, [5]);
    }

    #[tokio::test]
    async fn many_do_not_wait() {
        let (out, stream) = Outgoing::new();
        (0..=HELD_MAX).for_each(|number| out.send_soon(number));
        assert_eq!(stream.as_ref().len(), HELD_MAX);
    }
}
