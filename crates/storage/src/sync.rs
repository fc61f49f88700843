//! Synchronization primitives for hand-offs between threads. With the `schedules` feature they come from shuttle, which
//! tests thousands of interleavings (`node::tests::schedules`, `watch::tests::schedules`) and reports a lost wake-up as
//! a deadlock.

#[cfg(feature = "schedules")]
pub use shuttle::sync::{Condvar, Mutex, MutexGuard};
#[cfg(not(feature = "schedules"))]
pub use std::sync::{Condvar, Mutex, MutexGuard};

/// Locks the mutex, ignoring poisoning: a panic stops the process anyway.
pub fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
