//! Black-box test infrastructure for the server.
//!
//! The oracle is the real etcd 3.7.5 and its `etcdctl`, built by `scripts/peers.sh`. Some tests run against both
//! Conclave and etcd, so that a wrong expectation fails on etcd.
//!
//! In reading order:
//!
//! - [`process`] starts one server or any other program, and [`cluster`] several servers. [`proxy`] injects network
//!   faults, [`client`] sends requests, and [`differential`] compares the two servers.
//! - [`chaos`] crashes real processes and checks the [`history`]. [`corruption`] corrupts files.
//! - [`contenders`] compete for a lock, through the services and etcd's client library. A [`holder`] holds one and can
//!   be killed.
//! - [`http1`] is the HTTP client, and [`http2`] sends raw frames.
//! - [`drop_in`] starts servers with third-party command lines ([`command_lines`]), and [`names`] provides DNS. [`pki`]
//!   issues certificates for [`secured`] servers.
//! - [`stores`] are object stores for backups.
//! - [`mutants`] are defects that the tests must find. They are built in a [`workspace_copy`].
//!
//! The benchmarks, the Kubernetes lab and the power cuts are programs in `tests/tools`.
//!
//! *Rules.* Tests wait for conditions, and sleep only through [`delay`], with a reason. The OS chooses ports. A test that
//! cannot run prints `skipped: no X` through [`process::skip`], and `.ci/run` fails on skips not listed in
//! `tests/allowed-skips`.

pub mod chaos;
pub mod client;
pub mod cluster;
pub mod command_lines;
pub mod conclavectl;
pub mod consul;
pub mod consul_agent;
pub mod consul_keys;
pub mod contenders;
pub mod corruption;
pub mod delay;
pub mod differential;
pub mod drop_in;
pub mod etcdctl;
pub mod generated;
pub mod history;
pub mod holder;
pub mod http1;
pub mod http2;
pub mod issuer;
pub mod lock_costs;
pub mod mutants;
pub mod names;
pub mod pki;
mod ports;
pub mod process;
pub mod proxy;
pub mod raw_codec;
pub mod release;
pub mod secured;
pub mod stores;
pub mod workspace_copy;
pub mod writers;
pub mod zookeeper;

// Cargo.toml lists these only for the features that they enable.
use goldenscript as _;
use hyper_rustls as _;
use tonic_health as _;
use tower_http as _;
