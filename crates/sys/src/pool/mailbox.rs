//! A bounded channel whose receiver has a thread only while there are messages.

use super::Service;
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};

/// The sending end. Messages that were accepted are still delivered after it is dropped.
#[derive(Debug)]
pub struct Mailbox<T> {
    sender: SyncSender<T>,
    receiver: Service,
}

impl<T: Send + 'static> Mailbox<T> {
    /// `receive` is called after each message, and should return when the channel is empty.
    pub fn new(name: &str, capacity: usize, mut receive: impl FnMut(&Receiver<T>) + Send + 'static) -> Self {
        let (sender, messages) = sync_channel(capacity);
        Mailbox { sender, receiver: Service::new(name, move || receive(&messages)) }
    }

    /// Sends a message without waiting for the receiver.
    ///
    /// # Errors
    /// The mailbox is full.
    pub fn try_send(&self, message: T) -> Result<(), TrySendError<T>> {
        let sent = self.sender.try_send(message);
        self.receiver.wake();
        sent
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::channel;

    #[test]
    fn accepted_messages_arrive_in_order() {
        let ((deliver, delivered), (release, released)) = (channel(), channel::<()>());
        let mailbox = Mailbox::new("test", 3, move |messages| {
            let _released = released.recv();
            messages.try_iter().for_each(|message| deliver.send(message).unwrap());
        });
        assert_eq!([1, 2, 3, 4].map(|number| mailbox.try_send(number).is_ok()), [true, true, true, false]);
        drop((mailbox, release));
        assert_eq!(delivered.iter().collect::<Vec<_>>(), [1, 2, 3]);
    }
}
