//! One member of a Conclave cluster. See `ARCHITECTURE.md` for an overview, and each module's `mod.rs` for its
//! interface.

mod availability;
pub mod config;
pub mod console;
pub mod discovery;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
pub mod gateway;
pub mod http;
pub mod listener;
pub mod oidc;
pub mod peer;
pub mod proxy;
pub mod server;
pub mod transport;
