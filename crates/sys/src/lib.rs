//! What all programs need from the operating system.

#![deny(unsafe_code)]

pub mod child;
pub mod events;
pub mod log;
pub mod pool;
pub mod proc;
pub mod replace;
pub mod scope;
pub mod standing;
