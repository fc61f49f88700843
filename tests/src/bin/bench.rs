//! Runs the benchmarks. See `docs/benchmarks.md`.

fn main() -> anyhow::Result<()> {
    conclave_tests::bench::program::main()
}
