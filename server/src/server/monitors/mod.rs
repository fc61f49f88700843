//! Checks that take a running member out of service while its data is behind, too old or corrupt, or it has no leader.

pub(super) mod catch_up;
pub(super) mod corruption;
pub(super) mod leader;
pub(super) mod staleness;
