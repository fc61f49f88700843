//! Generated wire types for etcd's v3 API, Conclave's own APIs, and trace export.
//!
//! Names and field numbers match etcd 3.7. Every `bytes` field is a [`bytes::Bytes`], so a decoded request shares its
//! input buffer.
//!
//! The `client` feature adds tonic stubs, such as `etcdserverpb::kv_client`. The server does not use them.
//!
//! # Stability
//!
//! A release may add fields and variants. End each literal of a message with `..Default::default()`, and each match
//! with a wildcard.

#![allow(clippy::doc_markdown, clippy::large_enum_variant, unreachable_pub)]

#[doc(hidden)]
pub mod text;

pub mod authpb {
    include!(concat!(env!("OUT_DIR"), "/authpb.rs"));
}
pub mod mvccpb {
    include!(concat!(env!("OUT_DIR"), "/mvccpb.rs"));
}
pub mod etcdserverpb {
    include!(concat!(env!("OUT_DIR"), "/etcdserverpb.rs"));
}
pub mod v3lockpb {
    include!(concat!(env!("OUT_DIR"), "/v3lockpb.rs"));
}
pub mod v3electionpb {
    include!(concat!(env!("OUT_DIR"), "/v3electionpb.rs"));
}
pub mod grpc {
    pub mod reflection {
        pub mod v1 {
            include!(concat!(env!("OUT_DIR"), "/grpc.reflection.v1.rs"));
        }
    }
    pub mod health {
        pub mod v1 {
            include!(concat!(env!("OUT_DIR"), "/grpc.health.v1.rs"));
        }
    }
}
/// The subset of the OpenTelemetry protocol needed to export request spans.
pub mod otlp {
    include!(concat!(env!("OUT_DIR"), "/opentelemetry.proto.collector.trace.v1.rs"));
}
pub mod conclave {
    pub mod v1 {
        include!(concat!(env!("OUT_DIR"), "/conclave.v1.rs"));

        /// The most streams that one heartbeat may name in [`LockSessionRequest::others`].
        pub const MAX_OTHERS: usize = 256;
    }
    pub mod admin {
        pub mod v1 {
            include!(concat!(env!("OUT_DIR"), "/conclave.admin.v1.rs"));
        }
    }
}

/// The compiled descriptors of all packages, as an encoded `FileDescriptorSet`.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
