//! The types and clients of csvd's interfaces: the REST API, and the line protocol of its admin socket.

pub mod client;
pub mod https;
pub mod model;
pub mod range;
pub mod rest;
pub mod text;
pub mod web;
