//! Prompts for a password without echo.

use std::io::{self, IsTerminal};

use crossterm::terminal;
use rpassword::ConfigBuilder;

use crate::input::{MAX_PASSWORD_BYTES, content, read_line};

/// Reads a password from the terminal without echo, or a line from redirected standard input.
pub(crate) fn prompt(prompt: &str) -> io::Result<String> {
    let mut stdin = io::stdin();
    if !stdin.is_terminal() {
        return line();
    }
    eprint!("{prompt}");
    let config = ConfigBuilder::new().output_discard();
    let read = if std::fs::File::open("/dev/tty").is_ok() {
        rpassword::read_password_with_config(config.build())
    } else {
        // Without a controlling terminal, as under `su -c`, rpassword cannot turn off the echo itself.
        terminal::enable_raw_mode()?;
        let read = rpassword::read_password_with_config(config.input_reader(&mut stdin).build());
        terminal::disable_raw_mode()?;
        read
    };
    eprintln!();
    read
}

fn line() -> io::Result<String> {
    let line = read_line(io::stdin().lock(), MAX_PASSWORD_BYTES)?;
    if line.is_empty() {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    String::from_utf8(content(&line).to_vec()).map_err(|_| io::Error::other("it is not UTF-8 text"))
}
