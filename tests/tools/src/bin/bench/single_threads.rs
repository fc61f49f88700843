//! Measures the CPU time per request of threads of which a member has only one. Its inverse is their highest rate.

use anyhow::{Result, ensure};
use conclave_tests::{
    consul::Ports,
    process::{Kind, Options, Server},
};

use super::{
    Plan, cpu,
    load_program::{Language, LoadProgram},
    page::Page,
};

/// The number of keys and of instances.
const SIZE: u32 = 1_000;
/// A row's name, its thread, the call that prepares the store, the measured call, and their number in a sample.
const ROWS: [(&str, &str, &str, &str, u32); 3] = [
    ("`consul`: get a key", "consul", "fill", "get", 3_000),
    ("`consul`: list 100 healthy instances", "consul", "register-all", "health", 1_000),
    ("`dns`: resolve a service", "dns", "register-all", "dns", 3_000),
];

pub(super) fn run(plan: &Plan) -> Result<Page> {
    let ports = Ports::free()?;
    let flags = [ports.flags(), vec!["--dns-max-answers=8".to_owned()]].concat();
    let server = Server::start(Kind::Conclave, &Options { flags, ..Options::default() })?;
    ports.wait_until_writable()?;
    let start = |call: &str| {
        let mut command = Language::Rust.command("consul-calls", &[ports.http.to_string(), ports.dns.to_string()])?;
        LoadProgram::start(command.args([format!("--call={call}"), format!("--size={}", SIZE / plan.shrink)]))
    };

    let mut page = Page::default();
    for (name, thread, preparation, call, calls) in ROWS {
        start(preparation)?.change(1)?;
        let (program, calls) = (start(call)?, calls / plan.shrink);
        // This is a warm-up.
        program.change(calls)?;

        for _ in 0..plan.rounds {
            let before_us = cpu::threads_us(server.pid(), thread)?;
            program.change(calls)?;
            let used_us = cpu::threads_us(server.pid(), thread)? - before_us;
            ensure!(used_us > 0.0, "no thread named {thread} did any work");
            page.report.column("CPU per request, µs").add(name, used_us / f64::from(calls));
        }
    }
    Ok(page)
}
