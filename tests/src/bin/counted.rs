//! A `conclave` binary that reports its allocation count and bytes to each connection on `COUNTS_SOCKET`. Used by the
//! `costs` test.

use std::{alloc::System, io::Write, os::unix::net::UnixListener, process::ExitCode};

use anyhow::{Context, Result};
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

fn main() -> Result<ExitCode> {
    let listener = UnixListener::bind(std::env::var_os("COUNTS_SOCKET").context("no COUNTS_SOCKET")?)?;
    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let counts = ALLOCATOR.stats();
            let _ = write!(client, "{} {}", counts.allocations + counts.reallocations, counts.bytes_allocated);
        }
    });
    Ok(conclave_server::server::main())
}
