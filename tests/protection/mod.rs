//! Snapshots, backups, second sites, and the long operations behind them.

mod backups;
mod copies;
mod fleet;
mod operations;
mod sites;
mod snapshot_faults;
mod snapshot_guest;
mod snapshots;
