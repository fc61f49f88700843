//! Generates `docs/conclavectl.md` by running etcdctl and conclavectl.

use anyhow::{Result, ensure};
use conclave_tests::{
    conclavectl::{compare, document},
    process::root,
};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let rows = compare().await?;
    std::fs::write(root().join("docs/conclavectl.md"), document(&rows))?;
    let broken: Vec<_> = rows.iter().flat_map(|row| row.broken()).collect();
    ensure!(broken.is_empty(), "{} unexplained differences:\n{}", broken.len(), broken.join("\n"));
    println!("{} lines compared; docs/conclavectl.md is written", rows.len());
    Ok(())
}
