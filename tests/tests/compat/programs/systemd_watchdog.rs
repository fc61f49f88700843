//! In a unit with `WatchdogSec`, the program answers systemd while it runs, and `conclavectl` at all other times.

use std::{fs, os::unix::net::UnixDatagram};

use anyhow::Result;
use conclave_tests::cluster::eventually;

use super::{Job, LOCK, Machine};

const FROM_CONCLAVECTL: &str = "WATCHDOG=1";
const FROM_PROGRAM: &str = "WATCHDOG=1\nSTATUS=program";
/// It answers only if the real libsystemd says that it is watched.
const PROGRAM: &str = r#"
import ctypes, threading
systemd = ctypes.CDLL("libsystemd.so.0")
while systemd.sd_watchdog_enabled(0, None) > 0:
    systemd.sd_notify(0, b"WATCHDOG=1\nSTATUS=program")
    threading.Event().wait(0.05)
"#;

/// A command, and the socket that stands in for systemd.
struct Unit {
    socket: UnixDatagram,
    _job: Job,
}

impl Unit {
    fn start(machine: &Machine, name: &str, command: &str) -> Result<Self> {
        let socket = UnixDatagram::bind(machine.path(name))?;
        socket.set_nonblocking(true)?;
        let variables = format!("NOTIFY_SOCKET=$PWD/{name} WATCHDOG_USEC=100000 WATCHDOG_PID=$$");
        Ok(Self { socket, _job: machine.start(&format!("{variables} exec {command}"))? })
    }

    async fn next_answer(&self) -> Result<String> {
        eventually("an answer to the watchdog", async || {
            let mut message = [0; 64];
            loop {
                let length = self.socket.recv(&mut message)?;
                if message.starts_with(FROM_CONCLAVECTL.as_bytes()) {
                    return Ok(String::from_utf8_lossy(&message[..length]).into_owned());
                }
            }
        })
        .await
    }

    async fn expect_only(&self, answer: &str) -> Result<()> {
        for _ in 0..5 {
            assert_eq!(self.next_answer().await?, answer);
        }
        Ok(())
    }
}

#[tokio::test]
async fn a_running_program_alone_answers_and_a_standby_answers_itself() -> Result<()> {
    let machine = Machine::new().await?;
    fs::write(machine.path("program.py"), PROGRAM)?;
    let register = |name: &str| format!("conclavectl service register {name} $ADDRESS --no-wait --");
    let wrappers = [LOCK.to_owned(), register("api"), format!("conclavectl lock nested -- {}", register("leader"))];

    let mut leaders = Vec::new();
    for (number, wrapper) in wrappers.iter().enumerate() {
        let unit = Unit::start(&machine, &format!("leader-{number}"), &format!("{wrapper} python3 program.py"))?;
        while unit.next_answer().await? != FROM_PROGRAM {}
        // Answers of `conclavectl` would hide a program that hangs.
        unit.expect_only(FROM_PROGRAM).await?;
        leaders.push(unit);
    }

    let standby = format!("{LOCK} python3 program.py");
    for (name, command) in [("standby", standby.as_str()), ("follower", "conclavectl follow /app/")] {
        Unit::start(&machine, name, command)?.expect_only(FROM_CONCLAVECTL).await?;
    }
    Ok(())
}
