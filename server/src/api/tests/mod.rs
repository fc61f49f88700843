//! Tests client-visible behaviour at the wire level.

mod attempts;
mod audited;
mod framing;
mod lines;
mod mutated;
mod services;
mod traced;
