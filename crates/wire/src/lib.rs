//! The wire types that Conclave's own programs use.
//!
//! This crate re-exports the public packages of `conclave-proto`, and replaces its frozen admin, peer and Raft types
//! with the current ones. Applications do not depend on it, so these types can gain fields and variants.
//!
//! # Invariants
//!
//! - The encoding of a released message never changes (`tests/golden`).

#![allow(clippy::doc_markdown, clippy::large_enum_variant, unreachable_pub)]

mod binding;

pub use binding::Binding;
pub use conclave_proto::{authpb, etcdserverpb, grpc, lock_stream, mvccpb, otlp, text, v3electionpb, v3lockpb};

pub mod conclave {
    pub use conclave_proto::conclave::v1;

    pub mod admin {
        pub mod v1 {
            include!(concat!(env!("OUT_DIR"), "/conclave.admin.v1.rs"));
        }
    }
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

/// The compiled descriptors of all packages, as an encoded `FileDescriptorSet`.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
