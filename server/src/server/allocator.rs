//! Gives unused memory back to the operating system.
//!
//! mimalloc keeps freed memory for each thread, and releases it only while that thread allocates. A worker that goes
//! idle after a burst of requests would keep the memory, so each worker runs [`release_periodically`].
//!
//! `main` supplies the function that calls mimalloc. If this library referred to mimalloc itself, linking it would
//! replace `malloc` in every test and fuzz target.

use std::{sync::OnceLock, time::Duration};

use conclave_node::handle::Handle;

const RELEASE_INTERVAL: Duration = Duration::from_secs(1);
/// A larger store fills the block cache, beside which the allocator's free pages hardly count.
const SMALL_STORE_BYTES: u64 = 64 << 20;

static RELEASE: OnceLock<fn(Priority)> = OnceLock::new();

/// The resource that the allocator should save.
#[derive(Clone, Copy, Debug)]
pub enum Priority {
    /// Return free pages early. This saves a few megabytes, but each large buffer then costs page faults.
    Memory,
    /// Keep free pages for reuse.
    Cpu,
}

/// Sets the function that applies a priority, and releases the unused memory of the calling thread.
pub fn set_release(release: fn(Priority)) {
    release(Priority::Memory);
    RELEASE.get_or_init(|| release);
}

/// Runs for as long as the calling thread's runtime.
pub(super) async fn release_periodically(handle: Handle) {
    let Some(release) = RELEASE.get() else { return };
    loop {
        tokio::time::sleep(RELEASE_INTERVAL).await;
        let is_small = handle.recent_size().is_none_or(|bytes| bytes < SMALL_STORE_BYTES);
        release(if is_small { Priority::Memory } else { Priority::Cpu });
    }
}
