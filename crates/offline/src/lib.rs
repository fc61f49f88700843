//! Creates or examines a data directory while no member runs.

pub mod census;
pub mod conversion;
pub mod inspect;
pub mod restore;
