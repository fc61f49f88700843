//! Tests client-visible behaviour of the call pipeline.

mod attempts;
mod audited;
mod mutated;
mod promotion;
mod protocol;
mod services;
mod traced;
mod user_rates;
mod wait_queue;
