//! Creates or examines a data directory while no member runs.

pub mod census;
pub mod conversion;
pub mod inspect;
mod owner;
pub mod restore;
