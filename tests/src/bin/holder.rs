//! Holds a lock until a test kills it.

use anyhow::{Result, bail};

fn main() -> Result<()> {
    match std::env::args().skip(1).collect::<Vec<_>>().as_slice() {
        [command, url, lock] if command == "hold" => conclave_tests::holder::hold(url, lock),
        _ => bail!("usage: holder hold URL LOCK"),
    }
}
