//! Full-screen terminal output, restored on exit.

use std::{
    io::{self, Read, Write},
    panic,
};

use rustix::termios::{LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcgetwinsize, tcsetattr};
use tokio::sync::mpsc;

/// Switches to the alternate screen, hides the cursor and disables line wrap.
const ENTER: &str = "\x1b[?1049h\x1b[?25l\x1b[?7l";
const LEAVE: &str = "\x1b[?7h\x1b[?25h\x1b[?1049l";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Key {
    Quit,
    Left,
    Right,
    Keys,
}

/// Restores the terminal on drop, and before a panic message.
pub(super) struct Terminal {
    before: Termios,
}

impl Terminal {
    pub(super) fn enter() -> io::Result<Self> {
        let before = tcgetattr(io::stdin())?;
        let mut raw = before.clone();
        // Read Ctrl-C as a key, so that it cannot end the program before the terminal is restored.
        raw.local_modes.remove(LocalModes::ECHO | LocalModes::ICANON | LocalModes::ISIG);
        raw.special_codes[SpecialCodeIndex::VMIN] = 1;
        raw.special_codes[SpecialCodeIndex::VTIME] = 0;
        let (hook, kept) = (panic::take_hook(), before.clone());
        panic::set_hook(Box::new(move |info| {
            leave(&kept);
            hook(info);
        }));
        let terminal = Self { before };
        tcsetattr(io::stdin(), OptionalActions::Flush, &raw)?;
        write(ENTER)?;
        Ok(terminal)
    }

    /// Replaces what is shown. Lines that do not fit are left out.
    pub(super) fn draw(&self, text: &str) -> io::Result<()> {
        let rows = tcgetwinsize(io::stdout()).map_or(24, |size| size.ws_row).max(1);
        let lines: Vec<_> = text.lines().take(usize::from(rows)).map(|line| format!("{line}\x1b[K")).collect();
        write(&format!("\x1b[H{}\x1b[J", lines.join("\r\n")))
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        leave(&self.before);
    }
}

fn leave(before: &Termios) {
    // Ignore errors: the terminal may be gone.
    let _ = write(LEAVE);
    let _ = tcsetattr(io::stdin(), OptionalActions::Flush, before);
}

fn write(text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes())?;
    out.flush()
}

/// Returns key presses. The reader thread blocks until the program exits.
pub(super) fn keys() -> mpsc::Receiver<Key> {
    let (sender, receiver) = mpsc::channel(16);
    std::thread::spawn(move || {
        let mut bytes = [0; 16];
        loop {
            let read = io::stdin().lock().read(&mut bytes).unwrap_or(0);
            let keys = if read == 0 { vec![Key::Quit] } else { decode(&bytes[..read]) };
            if keys.into_iter().any(|key| sender.blocking_send(key).is_err()) || read == 0 {
                return;
            }
        }
    });
    receiver
}

/// Decodes key sequences, ignoring unknown ones.
fn decode(mut bytes: &[u8]) -> Vec<Key> {
    let mut keys = Vec::new();
    while let Some(first) = bytes.first() {
        let (key, length) = match bytes {
            [0x1b, b'[' | b'O', b'C', ..] => (Some(Key::Right), 3),
            [0x1b, b'[' | b'O', b'D', ..] => (Some(Key::Left), 3),
            [0x1b, b'[' | b'O', _, ..] => (None, 3),
            _ => match first {
                b'q' | b'Q' | 0x03 | 0x1b => (Some(Key::Quit), 1),
                b'k' => (Some(Key::Keys), 1),
                _ => (None, 1),
            },
        };
        keys.extend(key);
        bytes = &bytes[length..];
    }
    keys
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_presses_are_decoded() {
        assert_eq!(decode(b"\x1b[C\x1bOD\x1b[Axk"), [Key::Right, Key::Left, Key::Keys]);
        for quit in [b"q", b"\x03", b"\x1b"] {
            assert_eq!(decode(quit), [Key::Quit]);
        }
    }
}
