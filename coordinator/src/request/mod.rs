//! A call and its result, and what must be known of each operation besides how it is done.

mod answer;
mod call;
pub(crate) mod rules;
mod uncommitted;

pub(crate) use answer::{Answer, Done, Fail, count, data};
pub(crate) use call::Call;
pub(crate) use uncommitted::{Uncommitted, overwritten};
