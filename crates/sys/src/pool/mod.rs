//! Threads that start on demand and exit when idle, so that an idle volume needs few of them.
//!
//! A thread is started by whichever thread submits work, and inherits its umask, credentials and namespaces. A job must
//! not leave behind anything that depends on its thread, such as an io_uring or a child with `PR_SET_PDEATHSIG`.

mod mailbox;
mod service;
mod threads;

pub use mailbox::Mailbox;
pub use service::Service;
pub use threads::{IDLE_LIMIT, Job, Pool, retry_failed_starts};
