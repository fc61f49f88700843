//! Everything that judges the server from outside, and the tools for it.
//!
//! The oracle is the real etcd 3.7.1 with its own `etcdctl`, built from source by `scripts/peers.sh`. Whatever runs
//! against Conclave here runs against etcd too, so that a wrong expectation shows as a failure of the oracle.
//!
//! Reading order: [`process`] starts a server of either kind, [`cluster`] several, [`growing`] some that come and go, [`proxy`] is a bad network between them,
//! [`client`] talks to them, [`differential`] compares the two,
//! [`sim`] is a machine that crashes on command; [`chaos`] is the same with real processes, judged by [`history`]; [`power`] gives them
//! disks whose power is cut, and [`rot`] files that are damaged. [`contenders`] want one lock, by the services and by etcd's client library;
//! a [`holder`] has one, and can be killed.
//! [`http2`] speaks to a server frame by frame, [`json`] to its gateway. [`drop_in`] starts servers as other people do, by their
//! [`start_lines`], and [`names`] is where they find each other. [`pki`] makes certificates, and [`secured`] servers that want to see them.
//! [`lab`] is the operator on a real Kubernetes; [`control_plane`] is one without nodes, over any store.
//! [`stores`] are the object stores that backups go to.
//!
//! *Rules.* A test waits for conditions and never sleeps; ports are the OS's choice; a test that cannot run says
//! `skipped: no X` by [`process::skip`], and `.ci/run` fails on a skip that `tests/allowed-skips` does not name.

pub mod bench;
pub mod chaos;
pub mod client;
pub mod cluster;
pub mod conclavectl;
pub mod contenders;
pub mod control_plane;
pub mod differential;
pub mod drop_in;
pub mod etcdctl;
pub mod growing;
pub mod history;
pub mod holder;
pub mod http2;
pub mod json;
pub mod lab;
pub mod names;
pub mod pki;
pub mod power;
pub mod process;
pub mod proxy;
pub mod raw_codec;
pub mod rot;
pub mod secured;
pub mod sim;
pub mod start_lines;
pub mod stores;
pub mod writers;
