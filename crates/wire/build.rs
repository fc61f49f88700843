//! Generates the current admin, peer and Raft types, and the descriptors of everything that the server serves.

use std::path::Path;

use prost::Message;

const FILES: &str = include_str!("../../proto/files.txt");
const SOURCES: &str = "../../proto/proto";
/// The packages that the internal ones import. Their Rust types come from `conclave-proto`.
const IMPORTED: [&str; 3] = ["authpb", "etcdserverpb", "mvccpb"];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed={SOURCES}");
    let descriptors = protox::compile(FILES.lines(), [SOURCES])?;
    let out = std::env::var("OUT_DIR")?;
    std::fs::write(Path::new(&out).join("descriptors.bin"), descriptors.encode_to_vec())?;

    let mut builder = tonic_prost_build::configure();
    for package in IMPORTED {
        builder = builder.extern_path(format!(".{package}"), format!("::conclave_proto::{package}"));
    }
    builder
        .bytes(".")
        .btree_map(".")
        .build_server(false)
        .build_client(std::env::var_os("CARGO_FEATURE_CLIENT").is_some())
        .compile_fds(descriptors)?;
    Ok(())
}
