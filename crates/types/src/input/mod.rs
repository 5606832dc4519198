//! One parser for each kind of value that users type or save (`docs/input.md`).
//!
//! The node that accepts a request converts its values to their canonical form. Replicated commands carry only that form, which
//! earlier releases also read, so all nodes apply them alike.

mod file;
mod name;
mod quantity;
mod text;

pub use file::{EncodingError, decode, trim};
pub use name::{NAME_BYTES_MAX, check_name, check_new_volume_name, check_not_taken, find};
pub use quantity::{Unit, duration_ms, duration_text};
pub use text::{OFF, ON, keyword, mac_address, mail_addresses, one_line, printable, switch};
