//! Compatibility with etcd, its tools, third-party clients and earlier releases of Conclave.

mod adding_passwords;
mod applications;
mod binary_swap;
mod certificate_forms;
mod compaction_hashes;
mod conclavectl;
mod defaults;
mod differential;
mod drop_in;
mod errors;
mod etcdctl;
mod example_leaders;
mod frameworks;
mod gateway;
mod listeners;
mod maintenance;
mod metrics;
mod monitoring;
mod node_package;
mod procedures;
mod programs;
mod release;
mod service_discovery;
mod third_party_clients;
mod zookeeper;
