//! Runs the real `etcdctl` and normalizes its output for comparison.

use std::{
    io::Write,
    path::PathBuf,
    process::{Command, Output, Stdio},
    sync::mpsc::Receiver,
};

use anyhow::{Context, Result, bail, ensure};
use conclave_wire::etcdserverpb as pb;
use serde_json::Value;

use crate::{
    client::{Client, TIMEOUT},
    process::{Process, Server, conclavectl, peers},
};

/// Every output format of `etcdctl`.
pub const FORMATS: [&str; 5] = ["simple", "fields", "json", "protobuf", "table"];

/// `etcdctl` pointed at one server whose output is not compared with another's.
#[derive(Clone, Debug)]
pub struct Bare {
    endpoint: String,
    program: Option<PathBuf>,
}

/// `etcdctl` pointed at one server.
#[derive(Debug)]
pub struct Ctl {
    bare: Bare,
    pub client: Client,
    /// Server-specific strings and their placeholders.
    names: Vec<(String, &'static str)>,
}

/// The normalized output of a run.
#[derive(Debug, PartialEq, Eq)]
pub struct Printed {
    pub success: bool,
    pub code: Option<i32>,
    pub out: String,
    /// The lines that begin with `Error:`; the rest of the error output is a log with times in it.
    pub errors: Vec<String>,
}

impl Bare {
    #[must_use]
    pub fn new(client: std::net::SocketAddr) -> Self {
        Self { endpoint: client.to_string(), program: None }
    }

    /// Like [`Self::new`], for `conclavectl`.
    pub fn conclavectl(client: std::net::SocketAddr) -> Result<Self> {
        Ok(Self::new(client).by(conclavectl()?))
    }

    /// Uses another etcdctl-compatible program.
    #[must_use]
    pub fn by(self, program: PathBuf) -> Self {
        Self { program: Some(program), ..self }
    }

    fn command(&self, args: &[&str]) -> Result<Command> {
        let program = match &self.program {
            Some(program) => program.clone(),
            None => peers()?.join("etcdctl"),
        };
        let mut command = Command::new(program);
        // Let `args` override the endpoints. A repeated flag would append to the list.
        if !args.iter().any(|arg| arg.starts_with("--endpoints")) {
            command.args(["--endpoints", &self.endpoint]);
        }
        // etcdctl's dial timeout of 2 s also covers the password hash, which a busy machine may not finish in time.
        if args.iter().any(|arg| arg.starts_with("--user")) && self.program.is_none() {
            command.arg("--dial-timeout=30s");
        }
        command.args(args);
        // The caller's own settings must not reach the test.
        for (name, _) in std::env::vars().filter(|(name, _)| name.contains("CTL_")) {
            command.env_remove(name);
        }
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        Ok(command)
    }

    fn output(&self, args: &[&str], stdin: &str) -> Result<Output> {
        let mut child = self.command(args)?.spawn()?;
        // A process that rejects its arguments may have exited already.
        let _ = child.stdin.take().expect("piped").write_all(stdin.as_bytes());
        Ok(child.wait_with_output()?)
    }

    /// Runs the command and returns its raw output.
    ///
    /// # Errors
    /// Fails if it cannot be run.
    pub fn run(&self, args: &[&str], stdin: &str) -> Result<Printed> {
        let output = self.output(args, stdin)?;
        let out = String::from_utf8_lossy(&output.stdout).into_owned();
        Ok(Printed { success: output.status.success(), code: output.status.code(), out, errors: errors(&output) })
    }

    /// Runs a command that must succeed, and returns its standard output.
    pub fn succeed(&self, args: impl IntoIterator<Item: AsRef<str>>, stdin: &str) -> Result<String> {
        let args: Vec<_> = args.into_iter().collect();
        let args: Vec<&str> = args.iter().map(AsRef::as_ref).collect();
        let printed = self.run(&args, stdin)?;
        ensure!(printed.success, "{} at {}: {printed:?}", args.join(" "), self.endpoint);
        Ok(printed.out)
    }

    /// Starts the command and streams its output lines.
    ///
    /// # Errors
    /// Fails if it cannot be run.
    pub fn follow(&self, args: &[&str]) -> Result<RunningCtl> {
        let mut process = Process::spawn(self.command(args)?.stderr(Stdio::null()))?;
        Ok(RunningCtl { lines: process.lines()?, process })
    }
}

fn errors(output: &Output) -> Vec<String> {
    let stderr = String::from_utf8_lossy(&output.stderr);
    stderr.lines().filter(|line| line.starts_with("Error:")).map(str::to_owned).collect()
}

impl Ctl {
    /// Connects and records the server's IDs and addresses.
    ///
    /// # Errors
    /// Fails if the server does not respond.
    pub async fn new(server: &Server) -> Result<Self> {
        Self::with(server, Bare::new(server.client)).await
    }

    /// Like `new`, for another program.
    ///
    /// # Errors
    /// Fails if the server does not respond.
    pub async fn with(server: &Server, bare: Bare) -> Result<Self> {
        let mut client = Client::connect(&server.url()).await?;
        let members = client.cluster.member_list(pb::MemberListRequest { linearizable: true }).await?.into_inner();
        let header = members.header.context("missing header")?;
        let mut names = vec![(server.client.to_string(), "CLIENT"), (server.peer.to_string(), "PEER")];
        for (id, name) in [(header.cluster_id, "CLUSTER"), (header.member_id, "MEMBER")] {
            names.push((id.to_string(), name));
            names.push((format!("{id:x}"), name));
        }
        Ok(Self { bare, client, names })
    }

    /// Replaces this lease ID with a placeholder in later output.
    pub fn name_lease(&mut self, id: i64) {
        self.names.push((id.to_string(), "LEASE"));
        self.names.push((format!("{id:016x}"), "LEASE"));
        self.names.push((format!("{id:x}"), "LEASE"));
    }

    /// Runs the command and returns its normalized output.
    ///
    /// # Errors
    /// Fails if it cannot be run.
    pub fn run(&self, args: &[&str], stdin: &str) -> Result<Printed> {
        let output = self.bare.output(args, stdin)?;
        let format = args.iter().find_map(|arg| arg.strip_prefix("--write-out=")).unwrap_or("simple");
        let out = match format {
            "protobuf" => without_header(&output.stdout)?,
            _ => String::from_utf8_lossy(&output.stdout).into_owned(),
        };
        let errors = errors(&output).iter().map(|line| self.renamed(line)).collect();
        let code = output.status.code();
        Ok(Printed { success: output.status.success(), code, out: self.comparable(&out, format), errors })
    }

    /// Starts the command and streams its output lines.
    ///
    /// # Errors
    /// Fails if it cannot be run.
    pub fn follow(&self, args: &[&str]) -> Result<RunningCtl> {
        self.bare.follow(args)
    }

    /// Replaces server-specific strings with placeholders.
    #[must_use]
    pub fn renamed(&self, text: &str) -> String {
        self.names.iter().fold(text.to_owned(), |text, (own, name)| text.replace(own.as_str(), name))
    }

    /// Normalizes output of the given format.
    fn comparable(&self, text: &str, format: &str) -> String {
        let text = self.renamed(text);
        match format {
            "json" => text.lines().map(json_without_terms).collect::<Vec<_>>().join("\n"),
            "fields" => {
                let lines = text.lines().filter(|line| !line.starts_with("\"RaftTerm\""));
                lines.collect::<Vec<_>>().join("\n")
            }
            // Column widths depend on the IDs and addresses.
            "table" => text.split(' ').filter(|w| !w.is_empty()).map(without_runs).collect::<Vec<_>>().join(" "),
            _ => text,
        }
    }
}

/// Collapses runs of table border characters.
fn without_runs(text: &str) -> String {
    let mut out = String::new();
    out.extend(text.chars().scan(' ', |last, c| Some((std::mem::replace(last, c), c))).filter_map(|(last, c)| {
        let repeated = c == '─' && last == '─';
        (!repeated).then_some(c)
    }));
    out
}

/// A running `etcdctl`.
#[derive(Debug)]
pub struct RunningCtl {
    process: Process,
    pub lines: Receiver<String>,
}

impl RunningCtl {
    /// Sends SIGTERM and returns the exit code.
    ///
    /// # Errors
    /// Fails if the process does not exit in time.
    pub fn stop(mut self) -> Result<Option<i32>> {
        Ok(self.process.stop(TIMEOUT)?.code())
    }

    /// Returns the lines up to and including `last`.
    ///
    /// # Errors
    /// Fails on timeout.
    pub fn until(&self, last: &str) -> Result<Vec<String>> {
        let mut all = Vec::new();
        loop {
            match self.lines.recv_timeout(TIMEOUT) {
                Ok(line) => all.push(line),
                Err(e) => bail!("{last:?} was not printed ({e}); got {all:#?}"),
            }
            if all.last().is_some_and(|line| line == last) {
                return Ok(all);
            }
        }
    }
}

/// A line of JSON with terms set to zero; a line that is no JSON is left as it is, and so differs.
fn json_without_terms(line: &str) -> String {
    // Placeholders replace numbers, so quote them to get valid JSON.
    let quoted = ["CLUSTER", "MEMBER", "LEASE"].iter().fold(line.to_owned(), |line, name| {
        line.replace(&format!(":{name}"), &format!(":\"{name}\"")).replace(&format!("[{name}"), &format!("[\"{name}\""))
    });
    let Ok(mut value) = serde_json::from_str::<Value>(&quoted) else { return line.to_owned() };
    zero_terms(&mut value);
    value.to_string()
}

fn zero_terms(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                if name == "raft_term" {
                    *value = Value::from(0);
                } else {
                    zero_terms(value);
                }
            }
        }
        Value::Array(values) => values.iter_mut().for_each(zero_terms),
        _ => {}
    }
}

/// A protobuf message in hexadecimal, without its field 1, which is the header in every response.
fn without_header(message: &[u8]) -> Result<String> {
    let mut rest = message;
    let mut kept = String::new();
    while !rest.is_empty() {
        let start = rest;
        let (number, wire) = prost::encoding::decode_key(&mut rest)?;
        let context = prost::encoding::DecodeContext::default();
        prost::encoding::skip_field(wire, number, &mut rest, context)?;
        if number != 1 {
            let field = &start[..start.len() - rest.len()];
            kept.extend(field.iter().map(|byte| format!("{byte:02x}")));
            kept.push(' ');
        }
    }
    Ok(kept)
}

/// Masks numbers, units and padding in output with sizes, times or indexes.
#[must_use]
pub fn without_numbers(text: &str) -> String {
    let mut out = String::new();
    for c in text.chars() {
        let c = if c.is_ascii_digit() { '#' } else { c };
        let repeated = "# -─".contains(c) && out.ends_with(c);
        if !repeated {
            out.push(c);
        }
    }
    // Decimals and units depend only on magnitude. The sign is kept.
    let mut out = out.replace("#.#", "#").replace("#.#", "#");
    for unit in [" kB", " MB", " GB", " B", "ms", "µs", "s"] {
        out = out.replace(&format!("#{unit}"), "#");
    }
    out
}
