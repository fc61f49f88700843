//! Turns `proto/**/*.proto` into Rust with protox, so that no `protoc` needs to be installed.

use std::path::Path;

use prost::Message;

/// The files to compile, one per line.
const FILES: &str = include_str!("files.txt");

/// `conclave.v1` repeats these messages of etcd so that it compiles on its own. In Rust, both names are one type.
const SHARED: [(&str, &str); 7] = [
    ("etcdserverpb", "ResponseHeader"),
    ("etcdserverpb", "WatchCreateRequest"),
    ("etcdserverpb", "WatchCancelRequest"),
    ("etcdserverpb", "WatchProgressRequest"),
    ("etcdserverpb", "WatchResponse"),
    ("mvccpb", "Event"),
    ("mvccpb", "KeyValue"),
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    let descriptors = protox::compile(FILES.lines(), ["proto"])?;
    let out = std::env::var("OUT_DIR")?;
    std::fs::write(Path::new(&out).join("descriptors.bin"), descriptors.encode_to_vec())?;

    let mut builder = tonic_prost_build::configure();
    for (package, name) in SHARED {
        builder = builder.extern_path(format!(".conclave.v1.{name}"), format!("crate::{package}::{name}"));
    }
    builder
        .bytes(".")
        .btree_map(".")
        .build_server(false)
        .build_client(std::env::var_os("CARGO_FEATURE_CLIENT").is_some())
        .compile_fds(descriptors)?;
    Ok(())
}
