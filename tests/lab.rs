//! The end-to-end suites that run in a lab. They share one binary, so the test library is linked once.

mod cluster;
mod filesystem;
mod machines;
mod protection;
mod services;
mod storage;
