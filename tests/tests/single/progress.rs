//! The progress line of `conclavectl`, on a terminal and in a pipe.

use std::{net::TcpListener, process::Command};

use anyhow::{Context, Result, ensure};
use conclave_tests::process::{conclavectl, run_async};

const ERASE: &str = "\r\x1b[K";

#[tokio::test]
async fn a_long_command_shows_its_progress_only_on_a_terminal() -> Result<()> {
    // This member never answers, so the command lasts until its timeout.
    let silent = TcpListener::bind("127.0.0.1:0")?;
    let dir = tempfile::tempdir()?;
    let on_terminal = async |words: &str| -> Result<String> {
        let line = format!(r#""$CTL" --endpoints "$URL" --dial-timeout=2s --command-timeout=2s {words}"#);
        let mut terminal = Command::new("script");
        terminal.args(["--quiet", "--command", &line, "/dev/null"]).current_dir(dir.path());
        // The command would warn of this variable.
        terminal.env_remove("CONCLAVECTL_BIN");
        terminal.env("SHELL", "/bin/sh").env("TERM", "xterm").env("CTL", conclavectl()?);
        terminal.env("URL", silent.local_addr()?.to_string());
        Ok(run_async(terminal).await?.stdout)
    };

    let (shown, piped, redirected) = tokio::try_join!(
        on_terminal("snapshot save a"),
        on_terminal("snapshot save b | cat"),
        on_terminal("snapshot save c 2>errors; cat errors")
    )?;
    let (progress, error) = shown.rsplit_once(ERASE).context("no line was erased")?;
    ensure!(progress.contains("waiting for the snapshot (") && !progress.contains('\n'), "{shown:?}");
    ensure!(error.starts_with("Error: "), "{shown:?}");
    for output in [piped, redirected] {
        ensure!(output.starts_with("Error: ") && !output.contains('\x1b'), "{output:?}");
    }
    Ok(())
}
