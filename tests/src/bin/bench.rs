//! Runs the benchmarks. See `docs/benchmarking.md`.

fn main() -> anyhow::Result<()> {
    conclave_tests::bench::program::main()
}
