//! Runs a check on this machine, as Consul's agent does. The registry's prober runs all but UDP and script checks.

use std::{ffi::OsString, io, net::SocketAddr, pin::pin, process::Stdio, time::Duration};

use conclave_net::{cause::innermost, lookup::resolve_authority};
use conclave_registry::{Health, ProbeSpec, Thresholds};
use conclave_supervisor::Tree;
use futures::future::maybe_done;
use tokio::{
    io::AsyncReadExt,
    net::{UdpSocket, unix::pipe},
    sync::oneshot,
    task::spawn_local,
    time::{Instant, timeout, timeout_at},
};

/// As in Consul's agent.
const MAX_OUTPUT_BYTES: u64 = 4096;
/// How long a script's output is read after its exit. A background process may keep the pipe open.
const OUTPUT_GRACE: Duration = Duration::from_millis(100);

/// A check's status and its output.
type CheckResult = (Health, String);

pub(crate) enum Target {
    Network(Box<ProbeSpec>),
    Udp(String),
    Script(Vec<OsString>),
}

pub(crate) struct LocalCheck {
    pub(crate) target: Target,
    pub(crate) interval: Duration,
    pub(crate) timeout: Duration,
    pub(crate) thresholds: Thresholds,
    /// How long a new check of a healthy target may take to reach its threshold.
    pub(crate) time_to_pass: Duration,
}

impl LocalCheck {
    /// The check's `Type` in Consul.
    pub(crate) fn kind(&self) -> &'static str {
        match &self.target {
            Target::Network(spec) => spec.probe.protocol(),
            Target::Udp(_) => "udp",
            Target::Script(_) => "script",
        }
    }

    pub(crate) async fn run(&self) -> CheckResult {
        let outcome = match &self.target {
            Target::Network(spec) => Ok(Box::pin(spec.probe.run_locally(&spec.options, self.timeout)).await),
            Target::Udp(address) => send_datagram(address, self.timeout).await,
            Target::Script(words) => execute(words, self.timeout).await,
        };
        outcome.unwrap_or_else(|error| (Health::Critical, innermost(&error)))
    }
}

/// As in Consul, silence passes. A closed port makes the receive fail.
async fn send_datagram(address: &str, time_limit: Duration) -> io::Result<CheckResult> {
    let found = resolve_authority(address).await?;
    // Prefer IPv4.
    let target = found.into_iter().min_by_key(SocketAddr::is_ipv6).ok_or(io::ErrorKind::AddrNotAvailable)?;
    let socket = connect_udp(target).await?;

    socket.send(&[]).await?;
    if let Ok(received) = timeout(time_limit, socket.recv(&mut [0])).await {
        received?;
    }
    Ok((Health::Passing, format!("{address} did not refuse a datagram")))
}

pub(crate) async fn connect_udp(target: SocketAddr) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind(if target.is_ipv6() { "[::]:0" } else { "0.0.0.0:0" }).await?;
    socket.connect(target).await?;
    Ok(socket)
}

/// Returns when the script exits. The processes that it leaves behind are killed at the time limit.
async fn execute(words: &[OsString], time_limit: Duration) -> io::Result<CheckResult> {
    let (reader, stdout) = io::pipe()?;
    let stderr = stdout.try_clone()?;
    let mut reader = pipe::Receiver::from_owned_fd(reader.into())?;
    let mut tree = Tree::spawn(words, /* deadline */ None, |command| {
        command.stdin(Stdio::null()).stdout(stdout).stderr(stderr);
    })?;

    // A task of its own ends the processes even if the check is removed meanwhile.
    let (sender, result) = oneshot::channel();
    let deadline = Instant::now() + time_limit;
    spawn_local(async move {
        let timed_out = |_| Ok((Health::Critical, format!("the script timed out after {time_limit:?}")));
        let _ = sender.send(timeout_at(deadline, result_of(&mut tree, &mut reader)).await.unwrap_or_else(timed_out));
        if timeout_at(deadline, tree.wait()).await.is_err() {
            let _ = tree.kill().await;
        }
    });
    result.await.map_err(io::Error::other)?
}

async fn result_of(tree: &mut Tree, reader: &mut pipe::Receiver) -> io::Result<CheckResult> {
    let mut output = Vec::new();
    let exit = {
        let mut reading = pin!(maybe_done(async {
            (&mut *reader).take(MAX_OUTPUT_BYTES).read_to_end(&mut output).await?;
            // Discard the rest, so that the script does not block on a full pipe.
            tokio::io::copy(reader, &mut tokio::io::sink()).await
        }));
        tokio::select! {
            () = &mut reading => {}
            _ = tree.wait_for_program() => {}
        }
        let _ = timeout(OUTPUT_GRACE, reading).await;
        tree.wait_for_program().await?
    };

    let health = match exit.code() {
        Some(0) => Health::Passing,
        Some(1) => Health::Warning,
        _ => Health::Critical,
    };
    Ok((health, String::from_utf8_lossy(&output).into_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_udp_check_fails_only_if_the_port_refuses() -> io::Result<()> {
        let socket = UdpSocket::bind("127.0.0.1:0").await?;
        let address = socket.local_addr()?.to_string();
        assert_eq!(send_datagram(&address, Duration::from_millis(10)).await?.0, Health::Passing);

        // A connected socket refuses other senders, and keeps its port from other tests.
        socket.connect(&address).await?;
        assert!(send_datagram(&address, Duration::from_secs(60)).await.is_err());
        Ok(())
    }
}
