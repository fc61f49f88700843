//! Checks that take a running member out of service while its data is behind, too old or corrupt.

pub(super) mod catch_up;
pub(super) mod corruption;
pub(super) mod staleness;
