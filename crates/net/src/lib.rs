//! Network building blocks that the server and `conclavectl` share: URLs, DNS, TLS and connection limits.

pub mod connection_limits;
pub mod dns;
pub mod initial_cluster;
pub mod network;
pub mod tls;
pub mod unary;
pub mod url;
pub mod value;
