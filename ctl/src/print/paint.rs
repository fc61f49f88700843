//! Terminal colours, disabled by NO_COLOR.

use std::{ffi::OsString, fmt, io::IsTerminal};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Paint {
    Red = 31,
    Green = 32,
    Cyan = 36,
    Strong = 1,
    Faint = 2,
}

/// The colour support of standard output.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Palette {
    has_colours: bool,
}

impl Palette {
    pub(crate) fn new() -> Self {
        let terminal = std::io::stdout().is_terminal();
        Self { has_colours: terminal && is_enabled(std::env::var_os("NO_COLOR"), std::env::var_os("TERM")) }
    }

    #[cfg(test)]
    pub(crate) fn none() -> Self {
        Self { has_colours: false }
    }

    pub(crate) fn paint(self, paint: Paint, text: &str) -> String {
        if self.has_colours { format!("\x1b[{}m{text}\x1b[0m", paint as u8) } else { text.to_owned() }
    }

    /// Appends a painted line to `out`.
    pub(crate) fn write_line(self, paint: Paint, text: fmt::Arguments<'_>, out: &mut String) {
        if self.has_colours {
            out.push_str(&self.paint(paint, &text.to_string()));
        } else {
            fmt::write(out, text).expect("writing to a String cannot fail");
        }
        out.push('\n');
    }
}

/// Per <https://no-color.org>, any non-empty value disables colour.
fn is_enabled(no_color: Option<OsString>, term: Option<OsString>) -> bool {
    no_color.is_none_or(|value| value.is_empty()) && term.is_none_or(|term| term != "dumb")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn colour_can_be_disabled() {
        let message = |text: &str| Some(OsString::from(text));
        assert!(is_enabled(None, message("xterm")) && is_enabled(message(""), None));
        assert!(!is_enabled(message("1"), message("xterm")) && !is_enabled(None, message("dumb")));
        assert_eq!(Palette::none().paint(Paint::Red, "x"), "x");
        assert_eq!(Palette { has_colours: true }.paint(Paint::Red, "x"), "\x1b[31mx\x1b[0m");
    }
}
