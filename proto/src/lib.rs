//! Generated wire types for etcd's v3 API, Conclave's own APIs, and trace export.
//!
//! Names and field numbers match etcd 3.7. Every `bytes` field is a [`bytes::Bytes`], so a decoded request shares its
//! input buffer.
//!
//! The `client` feature adds tonic stubs, such as `etcdserverpb::kv_client`. The server does not use them.
//!
//! # Stability
//!
//! A new field breaks struct literals, and a new variant breaks matches. A released message therefore never changes
//! here: `conclave::v1` grows by new messages and methods, and `LockSession` and `conclave::{admin, peer, raft}` are
//! generated from the copies in `frozen/`. Servers still accept the frozen messages. To use newer fields, generate stubs
//! from `proto/conclave`.

#![allow(clippy::doc_markdown, clippy::large_enum_variant, unreachable_pub)]

#[doc(hidden)]
pub mod lock_stream;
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
    }
    pub mod admin {
        pub mod v1 {
            include!(concat!(env!("OUT_DIR"), "/conclave.admin.v1.rs"));
        }
    }
    #[deprecated(since = "0.2.0", note = "internal to the server; these types describe feature level 3")]
    #[allow(deprecated)]
    pub mod peer {
        pub mod v1 {
            include!(concat!(env!("OUT_DIR"), "/conclave.peer.v1.rs"));
        }
    }
    #[deprecated(since = "0.2.0", note = "internal to the server; these types describe feature level 3")]
    #[allow(deprecated)]
    pub mod raft {
        pub mod v1 {
            include!(concat!(env!("OUT_DIR"), "/conclave.raft.v1.rs"));
        }
    }
}

/// The compiled descriptors of all packages, as an encoded `FileDescriptorSet`.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
