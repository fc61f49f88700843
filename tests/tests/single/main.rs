//! Request handling, limits, TLS and the client library, mostly against one member.

mod attacks;
mod auth_matrix;
mod bad_input;
mod certificates;
mod client_failures;
mod costs;
mod examples;
mod extensions;
mod fairness;
mod grpc;
mod lock_sessions;
mod memory;
mod pauses;
mod pre_auth;
mod proxies;
mod proxy_namespace;
mod recipes;
mod reference;
mod resumption;
mod retries;
mod secrets;
mod service_records;
mod sockets;
mod stacks;
mod supervisor;
mod tls;
