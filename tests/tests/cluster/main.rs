//! Replication, membership, locks, backups and recovery on clusters of real processes.

mod auth;
mod backup;
mod changing_permissions;
mod clients;
mod data;
mod discovery;
mod divergence;
mod first_start;
mod generated;
mod guides;
mod large_values;
mod leadership;
mod locks;
mod membership;
mod operator;
mod operator_passwords;
mod read_replicas;
mod recovering;
mod replacing;
mod replication;
mod request_limits;
mod restarts;
mod restore_origin;
mod sessions;
mod skip_entry;
mod tls_members;
