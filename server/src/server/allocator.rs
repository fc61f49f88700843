//! Returns the memory that the allocator keeps for a thread. It does so by itself only while the thread allocates.
//!
//! The binary supplies the function: naming mimalloc here would replace `malloc` in every test and fuzz target.

use std::{sync::OnceLock, time::Duration};

const RELEASE_INTERVAL: Duration = Duration::from_secs(1);

static RELEASE: OnceLock<fn()> = OnceLock::new();

/// Sets the function that releases the unused memory of the calling thread.
pub fn set_release(release: fn()) {
    RELEASE.get_or_init(|| release);
}

/// Runs for as long as the calling thread's runtime.
pub(super) async fn release_periodically() {
    let Some(release) = RELEASE.get() else { return };
    loop {
        tokio::time::sleep(RELEASE_INTERVAL).await;
        release();
    }
}
