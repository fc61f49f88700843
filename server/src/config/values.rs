//! Typed access to the flags' values, for the `check` functions that build the parts of the configuration.

use std::{collections::BTreeSet, time::Duration};

use conclave_net::url::Endpoint;

use super::parse::{self, ProvidedValues};

/// Reads flags by name, with the default for one that is not set. Parsing has checked each value against the flag's
/// kind, so an accessor panics only for a wrong name or kind.
pub(super) struct Values<'a> {
    /// Only the flags that the user set, without defaults.
    pub(super) provided: &'a ProvidedValues,
}

impl Values<'_> {
    pub(super) fn text(&self, name: &str) -> String {
        let flag = parse::find(name).expect("the flag is in the flag table");
        self.provided.get(name).unwrap_or(flag.default).to_owned()
    }

    pub(super) fn boolean(&self, name: &str) -> bool {
        conclave_net::value::boolean(&self.text(name)).expect("checked when it was parsed")
    }

    pub(super) fn number(&self, name: &str) -> u64 {
        conclave_net::value::number(&self.text(name)).expect("checked when it was parsed")
    }

    pub(super) fn signed(&self, name: &str) -> i64 {
        conclave_net::value::signed(&self.text(name)).expect("checked when it was parsed")
    }

    pub(super) fn duration(&self, name: &str) -> Duration {
        conclave_net::value::duration(&self.text(name)).expect("checked when it was parsed")
    }

    pub(super) fn size(&self, name: &str) -> Result<usize, String> {
        let number = self.number(name);
        usize::try_from(number).map_err(|_| format!("--{name}[{number}] is more than this machine can address"))
    }

    /// Parses a comma-separated list.
    pub(super) fn words(&self, name: &str) -> BTreeSet<String> {
        self.text(name).split(',').map(str::trim).filter(|word| !word.is_empty()).map(str::to_owned).collect()
    }

    /// Parses a hexadecimal ID.
    pub(super) fn id(&self, name: &str) -> Result<Option<u64>, String> {
        let text = self.text(name);
        if text.is_empty() {
            return Ok(None);
        }
        let id = u64::from_str_radix(text.strip_prefix("0x").unwrap_or(&text), 16).ok().filter(|id| *id != 0);
        id.map(Some).ok_or_else(|| format!("--{name}={text}: not a hexadecimal ID"))
    }

    /// Parses a list of URLs, which may include Unix sockets.
    pub(super) fn endpoints(&self, name: &str) -> Result<Vec<Endpoint>, String> {
        match self.text(name) {
            text if text.is_empty() => Ok(Vec::new()),
            text => Ok(Endpoint::parse_list(&text)?),
        }
    }
}
