//! Runtime support for mutated code. This file is copied into the server, not compiled into `mutate`.
//!
//! `CONCLAVE_MUTATION` selects the active mutation. If it is unset, each mutation that would have changed a result is
//! written once to the file named by `CONCLAVE_MUTATIONS_MET`.

use std::{
    env,
    fs::OpenOptions,
    io::Write as _,
    sync::{
        LazyLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

static CHOSEN: LazyLock<Option<usize>> = LazyLock::new(|| env::var("CONCLAVE_MUTATION").ok()?.parse().ok());
static REACHED: [AtomicBool; 1 << 16] = [const { AtomicBool::new(false) }; 1 << 16];

/// Call this only where the mutation would change the result.
pub fn is_on(number: usize) -> bool {
    if CHOSEN.is_none()
        && !REACHED[number].swap(true, Relaxed)
        && let Some(file) = env::var_os("CONCLAVE_MUTATIONS_MET")
    {
        let mut file = OpenOptions::new().append(true).open(file).expect("it was made");
        file.write_all(format!("{number}\n").as_bytes()).expect("it can be written");
    }
    *CHOSEN == Some(number)
}

/// Mutation `number` forces the condition to true, and the next one forces it to false.
pub fn condition(number: usize, holds: bool) -> bool {
    holds != is_on(number + usize::from(holds))
}

/// Swaps `<` with `<=`, and `>` with `>=`.
pub fn order<A: PartialOrd<B> + ?Sized, B: ?Sized>(number: usize, a: &A, sign: &str, b: &B) -> bool {
    if a == b { sign.ends_with('=') != is_on(number) } else { sign.starts_with('<') == (a < b) }
}
