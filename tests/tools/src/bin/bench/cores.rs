//! Compares the CPU time per put of a member that sees 64 cores with that of one that sees 2.
//!
//! A preloaded library changes the number from which the member sizes its pools. Its threads still share the real cores.

use std::{fs, path::Path, process::Command};

use anyhow::{Result, ensure};
use conclave_tests::process::{Kind, Options, Server, root};

use super::{
    Plan,
    goals::output,
    one::PUT,
    page::{Page, each, interleaved},
    sample::{Target, generate},
};

const CORES: [u32; 2] = [64, 2];
const LIBRARY_SOURCE: &str = "tests/tools/src/bin/bench/cores.c";
const CPU_GOAL: f64 = 1.2;
/// Two samples of one side often differ by more than the goal allows, so this page takes more of them.
const SAMPLES_PER_ROUND: u32 = 5;

pub(super) fn run(plan: &Plan) -> Result<Page> {
    let dir = tempfile::tempdir()?;
    let [many, few] = CORES.map(|cores| options_for(cores, dir.path()));
    let options = [many?, few?];

    let samples = interleaved(plan.rounds * SAMPLES_PER_ROUND, |side| {
        let server = Server::start(Kind::Conclave, &options[side])?;
        // A thread serves whole connections, so fewer would leave threads asleep.
        let flags = [Target::of(&server).flags_without_disk(), vec![format!("-connections={}", PUT.clients)]].concat();
        let sample = generate(&flags, PUT, None, plan.seconds)?;
        ensure!(sample.errors == 0.0, "{} requests failed", sample.errors);
        Ok((sample.server_cpu_us, api_threads(server.pid())?))
    })?;
    let threads = each(&samples, |(_, threads)| *threads as f64);
    ensure!(threads[0][0] > threads[1][0], "the member ignored the number of cores; does a CPU quota limit it?");

    let mut page = Page::default();
    page.measurement_with_goal("CPU per put, µs", Some(CPU_GOAL), each(&samples, |(cpu_us, _)| *cpu_us));
    page.measurement("`api` threads", threads);
    Ok(page)
}

/// Builds the library in `dir`, and returns the options that preload it.
fn options_for(cores: u32, dir: &Path) -> Result<Options> {
    let library = dir.join(format!("{cores}-cores.so"));
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", &format!("-DCORES={cores}")]).arg(root().join(LIBRARY_SOURCE));
    output(compiler.arg("-o").arg(&library))?;
    Ok(Options { under: vec!["env".to_owned(), format!("LD_PRELOAD={}", library.display())], ..Options::default() })
}

fn api_threads(pid: u32) -> Result<usize> {
    let tasks = fs::read_dir(format!("/proc/{pid}/task"))?.flatten();
    let names = tasks.filter_map(|task| fs::read_to_string(task.path().join("comm")).ok());
    Ok(names.filter(|name| name.starts_with("api")).count())
}
