//! The `conclave` binary, which runs one cluster member.

use std::process::ExitCode;

use mimalloc::MiMalloc;

/// glibc would map and unmap memory for each response of a few hundred KiB, causing a fault per page. RocksDB still
/// uses glibc's allocator: its blocks are bounded by the cache and freed by other threads.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

fn main() -> ExitCode {
    conclave_server::server::main()
}
