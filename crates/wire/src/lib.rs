//! The wire types that Conclave's own programs use.
//!
//! This crate adds the peer and Raft messages, which applications never see, to the packages of `conclave-proto`.
//!
//! # Invariants
//!
//! - The encoding of a released message never changes (`tests/golden`).

#![allow(clippy::doc_markdown, clippy::large_enum_variant, unreachable_pub)]

mod binding;

pub use binding::Binding;
pub use conclave_proto::{DESCRIPTORS, authpb, etcdserverpb, grpc, mvccpb, otlp, text, v3electionpb, v3lockpb};

pub mod conclave {
    pub use conclave_proto::conclave::{admin, v1};

    pub mod peer {
        pub mod v1 {
            include!(concat!(env!("OUT_DIR"), "/conclave.peer.v1.rs"));
        }
    }
    pub mod raft {
        pub mod v1 {
            include!(concat!(env!("OUT_DIR"), "/conclave.raft.v1.rs"));
        }
    }
}
