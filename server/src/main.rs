//! The `conclave` binary, which runs one cluster member.

use std::process::ExitCode;

use mimalloc::MiMalloc;

/// It also replaces `malloc` for RocksDB. glibc keeps freed memory in the arena of the thread that allocated it, so each
/// thread that fills the block cache could retain as much as the whole cache.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

fn main() -> ExitCode {
    conclave_server::server::allocator::set_release(|| mimalloc::collect(false));
    conclave_server::server::main()
}
