//! The steps that a member takes once, before it serves clients. [`super`] runs them in order.

pub(super) mod dev;
pub(super) mod first_start;
pub(super) mod forced;
pub(super) mod free_ports;
pub(super) mod initial_members;
pub(super) mod node_setup;
pub(super) mod notify;
pub(super) mod recovering;
pub(super) mod root_user;
pub(super) mod start_log;
pub(super) mod start_mode;
pub(super) mod starting;
pub(super) mod timeline;
pub(super) mod tls_setup;
