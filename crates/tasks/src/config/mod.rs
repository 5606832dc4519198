//! What the database says about VMs, schedules and sites, and the commands that edit it. No volume is read here.

pub mod addresses;
pub mod backup_state;
pub mod custody;
pub mod deployment;
pub mod edits;
pub mod guards;
pub mod order;
pub mod removal;
pub mod schedule;
pub mod site_records;
pub mod templates;
