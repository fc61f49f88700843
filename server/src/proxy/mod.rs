//! Proxies between clients and a cluster. As in etcd, `conclave gateway` relays connections and `conclave grpc-proxy`
//! relays calls.
//!
//! The gateway does not inspect traffic ([`relay`]). The gRPC proxy forwards most calls unchanged, but coalesces
//! watchers of the same range ([`feeds`]) and concurrent renewals of a lease ([`renewals`]), and briefly caches
//! serializable reads ([`cache`]). It uses one thread to avoid locking; run more proxies for more throughput.
//!
//! # Invariants
//!
//! - A watcher receives the same events as it would from a member. It starts with its own upstream watcher, using its
//!   caller's credentials, and joins another feed only from the revision that it has reached (`Feeds::merge_target`).
//! - A client that stops reading blocks no other client ([`link`], [`exchange`]), and its memory is bounded
//!   ([`clients`]). Events that do not fit its outbox are fetched again later.
//! - No caller gains access through another's credentials. Each must request shared data itself first, and callers with
//!   different tokens share nothing.
//! - With a namespace, a call is forwarded unchanged only if it is known to be cluster-wide ([`translation`]).
//! - A member that is silent or cannot serve gets no traffic while another one serves ([`monitor`]).
//! - A call is retried only if no member can have received it (`Upstream::send`).
//!
//! Listeners and signals are in `server`, and DNS lookup of members is in `discovery`.
//!
//! References: etcd's `server/proxy/{tcpproxy,grpcproxy}`; `docs/operations/proxies.md` for the differences.

mod cache;
mod caller;
mod calls;
mod clients;
mod endpoints;
mod exchange;
mod feeds;
mod flags;
mod link;
mod member;
mod monitor;
mod namespace;
mod pages;
mod registry;
mod relay;
mod renewals;
mod stream;
mod translation;
mod upstream;

pub use calls::{HighestRevision, Options, Proxy};
pub use clients::{Client, Clients};
pub use endpoints::Endpoints;
pub(crate) use endpoints::prompt_answers;
pub use flags::{Command, Discover, GatewayFlags, ProxyFlags, Start};
pub use link::Pings;
pub use relay::relay;
pub use upstream::Upstream;
