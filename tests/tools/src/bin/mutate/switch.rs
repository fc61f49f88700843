//! What mutated code calls. This file is no part of `mutate`: it is put into the copy of the server.
//!
//! `CONCLAVE_MUTATION` is the number of the one that is on. Without it none is, and each that would have made a difference is
//! written to the file `CONCLAVE_MUTATIONS_MET`, once.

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
static MET: [AtomicBool; 1 << 16] = [const { AtomicBool::new(false) }; 1 << 16];

/// To be asked where it would make a difference.
pub(crate) fn is_on(number: usize) -> bool {
    if CHOSEN.is_none()
        && !MET[number].swap(true, Relaxed)
        && let Some(file) = env::var_os("CONCLAVE_MUTATIONS_MET")
    {
        let mut file = OpenOptions::new().append(true).open(file).expect("it was made");
        file.write_all(format!("{number}\n").as_bytes()).expect("it can be written");
    }
    *CHOSEN == Some(number)
}

/// With `number` it is always true, with the next one never.
pub(crate) fn truth(number: usize, is_so: bool) -> bool {
    is_so != is_on(number + usize::from(is_so))
}

/// `<` in the place of `<=`, and so on.
pub(crate) fn order<A: PartialOrd<B> + ?Sized, B: ?Sized>(number: usize, a: &A, sign: &str, b: &B) -> bool {
    if a == b { sign.ends_with('=') != is_on(number) } else { sign.starts_with('<') == (a < b) }
}
