//! What clients see: bytes in, bytes out.

mod attempts;
mod audited;
mod framing;
mod lines;
mod mutated;
mod services;
mod traced;
