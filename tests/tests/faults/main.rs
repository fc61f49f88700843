//! Crashes, power loss, full disks and corrupt files.

mod corruption;
mod crash_points;
mod crash_points_cluster;
mod disk_full;
mod growth;
mod log_torture;
mod restore;
mod snapshot_torture;
