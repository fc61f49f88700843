//! Tests client-visible behaviour of the call pipeline.

mod attempts;
mod audited;
mod mutated;
mod protocol;
mod services;
mod traced;
mod wait_queue;
