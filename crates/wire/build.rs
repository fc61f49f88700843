//! Generates the peer and Raft types.

const SOURCES: &str = "../../proto/proto";
const FILES: [&str; 2] = ["conclave/peer/v1/peer.proto", "conclave/raft/v1/entry.proto"];
/// The packages that these files import. Their Rust types come from `conclave-proto`.
const IMPORTED: [&str; 4] = ["authpb", "etcdserverpb", "mvccpb", "conclave.admin.v1"];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed={SOURCES}");
    let descriptors = protox::compile(FILES, [SOURCES])?;

    let mut builder = tonic_prost_build::configure();
    for package in IMPORTED {
        builder =
            builder.extern_path(format!(".{package}"), format!("::conclave_proto::{}", package.replace('.', "::")));
    }
    // Most entries have no note, and should not be larger in memory for it.
    builder = builder.boxed(".conclave.raft.v1.Header.note");
    builder.bytes(".").btree_map(".").build_server(false).build_client(false).compile_fds(descriptors)?;
    Ok(())
}
