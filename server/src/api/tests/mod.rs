//! Tests client-visible behaviour of the call pipeline.

mod attempts;
mod audited;
mod lines;
mod mutated;
mod protocol;
mod services;
mod traced;
