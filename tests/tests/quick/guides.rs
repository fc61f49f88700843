//! Runs the `console` blocks of the tutorials and compares the output with the page.
//!
//! In a block, `$ ` starts a command, `> ` continues it, and other lines are its output. A final `^C` stops the command.

use std::{fmt::Write as _, fs, os::unix::fs::symlink, process::Command};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    consul::{Ports, dig_program},
    process::{Kind, Options, Server, conclavectl, free_ports, root},
};

/// Replaces the systemd step: starts each member from its settings file and waits until all are ready.
const START_MEMBERS: &str = r#"
trap 'kill -KILL "${pids[@]}"; tail m?/log >&2' EXIT
for m in m1 m2 m3; do
  touch $m/log
  env $(sed "s,/etc/conclave,$m," $m/settings) conclave --data-dir=$m/data >>$m/log 2>&1 &
  pids+=($!)
done
for m in m1 m2 m3; do grep -q 'ready to serve client requests' <(tail --pid=$$ -n +1 -f $m/log); done
"#;

/// Commands that a script reaches sooner than a reader would, and what to wait for before each.
const WAITS: [(&str, &str); 2] = [
    ("conclavectl member list", "while conclavectl member list | grep unstarted >&2; do sleep 0.1; done"),
    // A linearizable read on each member ensures that all have enabled authentication.
    ("conclavectl role add", "conclavectl endpoint health --command-timeout=30s >&2"),
];

#[derive(Default)]
struct Transcript {
    script: String,
    output: String,
}

impl Transcript {
    fn add_blocks(&mut self, page: &str) -> Result<()> {
        let blocks = page.split("```console").skip(1).filter_map(|rest| rest.split("\n```").next());
        for step in blocks.flat_map(|block| block.split("\n$ ").skip(1)) {
            let (first, rest) = step.split_once('\n').unwrap_or((step, ""));
            let (continued, mut output): (Vec<_>, Vec<_>) = rest.lines().partition(|line| line.starts_with("> "));
            let command = continued.iter().fold(first.to_owned(), |command, line| command + "\n" + &line[2..]);
            match output.pop_if(|line| *line == "^C") {
                Some(_) => writeln!(self.script, "exec 3< <(exec {command}); head -n {} <&3; kill $!", output.len())?,
                None => writeln!(self.script, "{command}")?,
            }
            self.output.extend(output.iter().flat_map(|line| [*line, "\n"]));
        }
        Ok(())
    }

    fn check(&self) -> Result<()> {
        ensure!(!self.output.is_empty(), "the page shows no output");
        let dir = tempfile::tempdir()?;
        symlink(Kind::Conclave.program()?, dir.path().join("conclave"))?;
        symlink(conclavectl()?, dir.path().join("conclavectl"))?;
        let result = Command::new("timeout")
            .args(["120", "bash", "-euo", "pipefail", "-c", &format!("PATH=$PWD:$PATH\n{}", self.script)])
            .current_dir(&dir)
            .output()?;
        ensure!(result.status.success(), "{}: {}", result.status, String::from_utf8_lossy(&result.stderr));
        assert_eq!(String::from_utf8(result.stdout)?, self.output);
        Ok(())
    }
}

fn check_on_one_member(page: &str) -> Result<()> {
    let ports = Ports::free()?;
    let server = Server::start(Kind::Conclave, &Options { flags: ports.flags(), ..Options::default() })?;
    let page = fs::read_to_string(root().join(page))?;
    let page =
        page.replace("-p 8600", &format!("-p {}", ports.dns.port())).replace("127.0.0.1:8500", &ports.http.to_string());
    let mut transcript = Transcript::default();
    // DNS reads the member's copy of the registry, which a linearizable read brings up to date.
    writeln!(
        transcript.script,
        "dig() {{ conclavectl service list >&2; {} +time=30 \"$@\"; }}",
        dig_program()?.display()
    )?;
    writeln!(transcript.script, "export ETCDCTL_ENDPOINTS={}", server.url())?;
    transcript.add_blocks(&page)?;
    transcript.check()
}

#[test]
fn readme_examples_work_after_make_run() -> Result<()> {
    let program = Some(root().join("scripts/run.sh"));
    let env = vec![("CONCLAVE_BIN".to_owned(), Kind::Conclave.program()?.display().to_string())];
    // These flags, and those for the other ports and the data directory, override the script's.
    let flags = Ports::free()?.flags();
    let server = Server::start(Kind::Conclave, &Options { program, env, flags, ..Options::default() })?;

    let mut transcript = Transcript::default();
    writeln!(transcript.script, "export ETCDCTL_ENDPOINTS={}", server.url())?;
    transcript.add_blocks(&fs::read_to_string(root().join("README.md"))?.replace("sleep 30", "sleep 0"))?;
    transcript.check()
}

#[test]
#[ignore = "needs dig"]
fn getting_started_prints_the_documented_output() -> Result<()> {
    check_on_one_member("docs/getting-started.md")
}

#[test]
#[ignore = "needs dig"]
fn dns_and_consul_pages_print_the_documented_output() -> Result<()> {
    check_on_one_member("docs/discovery/dns.md")?;
    check_on_one_member("docs/discovery/consul.md")
}

#[test]
#[ignore = "needs dig"]
fn authentication_guide_prints_the_documented_output() -> Result<()> {
    check_on_one_member("docs/operations/auth.md")
}

#[test]
#[ignore = "needs dig"]
fn the_timeline_page_prints_the_documented_output() -> Result<()> {
    check_on_one_member("docs/timeline.md")
}

#[test]
#[ignore = "needs OpenSSL"]
fn three_machine_guide_builds_a_tls_cluster() -> Result<()> {
    let mut page = fs::read_to_string(root().join("docs/operations/three-machines.md"))?;
    let mut transcript = Transcript { script: "declare -A PORT2379 PORT2380\n".to_owned(), ..Transcript::default() };
    // All members run on loopback, so each needs its own ports.
    for n in 1..=3 {
        let (client, peer) = free_ports()?;
        writeln!(transcript.script, "PORT2379[m{n}]={} PORT2380[m{n}]={}", client.port(), peer.port())?;
        let address = format!("[m{n}]=192.0.2.{n}");
        ensure!(page.contains(&address), "the guide no longer sets {address}");
        page = page.replace(&address, &format!("[m{n}]=127.0.0.1"));
    }
    for member in ["$m", "m1", "m2", "m3"] {
        for port in [2379, 2380] {
            page = page.replace(&format!("[{member}]}}:{port}"), &format!("[{member}]}}:${{PORT{port}[{member}]}}"));
        }
    }
    let (configure, operate) = page.split_once("systemctl enable").context("the step that starts the members")?;
    transcript.add_blocks(configure)?;
    transcript.script += START_MEMBERS;
    transcript.add_blocks(operate)?;
    for (command, wait) in WAITS {
        let start = transcript.script.find(command).with_context(|| format!("the guide no longer runs {command}"))?;
        transcript.script.insert_str(start, &format!("{wait}\n"));
    }
    transcript.check()
}
