//! What csvd is asked and what it answers, as types; and what csvctl, the API and the lab have in common besides.

pub mod address;
pub mod audit;
pub mod check;
pub mod client;
pub mod groups;
pub mod guest;
pub mod host;
pub mod images;
pub mod model;
pub mod names;
pub mod repair;
pub mod replaced;
pub mod request;
pub mod rest;
pub mod status;
#[cfg(any(test, feature = "testbed"))]
pub mod testbed;
pub mod text;
pub mod wait;
pub mod web;
