//! The capability flags that release f544aae6 reads during a rolling upgrade. It takes a missing flag as false.

use crate::{Hello, Welcome};

/// The base of every `Hello`.
#[must_use]
pub fn hello() -> Hello {
    Hello { delegates: true, ..Hello::default() }
}

/// The base of every `Welcome`.
#[must_use]
pub fn welcome() -> Welcome {
    Welcome { delegates: true, serves_data: true, ..Welcome::default() }
}
