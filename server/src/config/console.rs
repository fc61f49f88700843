//! `--console`.

/// What the web console allows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ConsoleMode {
    On,
    ReadOnly,
    #[default]
    Off,
}

impl ConsoleMode {
    /// Without the flag, the console follows the JSON gateway, so that it opens no HTTP access to data where there was none.
    pub(super) fn parse(flag: &str, gateway: bool) -> Self {
        match (flag, gateway) {
            ("on", _) | ("", true) => Self::On,
            ("read-only", _) => Self::ReadOnly,
            _ => Self::Off,
        }
    }
}
