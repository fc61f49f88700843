//! Full-screen terminal output, restored on exit.

use std::{
    io::{self, Write},
    panic,
};

use crossterm::{
    cursor::{Hide, MoveTo, Show},
    event::{self, Event, KeyCode, KeyModifiers},
    execute, queue,
    style::Print,
    terminal::{self, Clear, ClearType, DisableLineWrap, EnableLineWrap, EnterAlternateScreen, LeaveAlternateScreen},
};
use tokio::sync::mpsc;

/// A key press that `top` reacts to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Key {
    Quit,
    Left,
    Right,
    /// Shows or hides the table of the prefixes that change most.
    ToggleKeyChanges,
}

/// Restores the terminal on drop, and before a panic message.
pub(super) struct Terminal(());

impl Terminal {
    pub(super) fn enter() -> io::Result<Self> {
        // Raw mode reads Ctrl-C as a key, so that it cannot end the program before the terminal is restored.
        terminal::enable_raw_mode()?;
        let terminal = Self(());
        let hook = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            leave();
            hook(info);
        }));
        execute!(io::stdout(), EnterAlternateScreen, Hide, DisableLineWrap)?;
        Ok(terminal)
    }

    /// Replaces the screen's contents. Lines that do not fit are left out.
    pub(super) fn draw(&self, text: &str) -> io::Result<()> {
        let rows = terminal::window_size().map_or(24, |size| size.rows).max(1);
        let mut out = io::stdout().lock();
        for (row, line) in (0..rows).zip(text.lines()) {
            queue!(out, MoveTo(0, row), Print(line), Clear(ClearType::UntilNewLine))?;
        }
        queue!(out, Clear(ClearType::FromCursorDown))?;
        out.flush()
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        leave();
    }
}

fn leave() {
    // Ignore errors: the terminal may be gone.
    let _ = execute!(io::stdout(), EnableLineWrap, Show, LeaveAlternateScreen);
    let _ = terminal::disable_raw_mode();
}

/// Returns key presses. The reader thread blocks until the program exits.
pub(super) fn keys() -> mpsc::Receiver<Key> {
    let (sender, receiver) = mpsc::channel(16);
    let events = std::iter::from_fn(|| event::read().ok());
    std::thread::spawn(move || events.filter_map(binding).try_for_each(|key| sender.blocking_send(key)));
    receiver
}

fn binding(event: Event) -> Option<Key> {
    let Event::Key(key) = event else { return None };
    match key.code {
        KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => Some(Key::Quit),
        KeyCode::Char('q' | 'Q') | KeyCode::Esc => Some(Key::Quit),
        KeyCode::Char('k') => Some(Key::ToggleKeyChanges),
        KeyCode::Left => Some(Key::Left),
        KeyCode::Right => Some(Key::Right),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c_quits_only_with_control() {
        let press = |modifiers| binding(Event::Key(event::KeyEvent::new(KeyCode::Char('c'), modifiers)));
        assert_eq!([KeyModifiers::CONTROL, KeyModifiers::NONE].map(press), [Some(Key::Quit), None]);
    }
}
