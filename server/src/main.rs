//! The `conclave` binary, which runs one cluster member.

use std::process::ExitCode;

use conclave_server::server::allocator::{self, Priority};
use mimalloc::{MiMalloc, sys};

/// It also replaces `malloc` for RocksDB. glibc keeps freed memory in the arena of the thread that allocated it, so each
/// thread that fills the block cache could retain as much as the whole cache.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

fn main() -> ExitCode {
    allocator::set_release(release_memory);
    conclave_server::server::main()
}

fn release_memory(priority: Priority) {
    // Sizes above 10 KiB share pages of 512 KiB. One that is reused before its purge stays resident, however little of it
    // is used. Purging all smaller pages at once too would include the memtables, and cost a tenth more CPU time per put.
    let (purge_delay_ms, purge_at_once_kib) = match priority {
        Priority::Memory => (10, 512),
        // These are mimalloc's defaults.
        Priority::Cpu => (1_000, 32 << 10),
    };
    mimalloc::option_set(sys::mi_option_purge_delay, purge_delay_ms);
    mimalloc::option_set(sys::mi_option_arena_purge_immediate_size, purge_at_once_kib);

    mimalloc::collect(false);
}
