//! One binary for all fuzz targets, so that the server is linked once. An environment variable selects the target.
#![no_main]

use std::{env, sync::LazyLock};

use conclave_server::fuzzing::TARGETS;
use libfuzzer_sys::fuzz_target;

static TARGET: LazyLock<fn(&[u8])> = LazyLock::new(|| {
    let wanted = env::var("FUZZ_TARGET").unwrap_or_default();
    let names = || TARGETS.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ");
    let found = TARGETS.iter().find(|(name, _)| *name == wanted);
    found.unwrap_or_else(|| panic!("FUZZ_TARGET is one of {}", names())).1
});

fuzz_target!(|input: &[u8]| TARGET(input));
