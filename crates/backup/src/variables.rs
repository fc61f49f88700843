//! Reads and checks a cloud's environment variables.
//!
//! `object_store` would use each value as it is, and panic if it does not fit in a header or URL. A Kubernetes Secret
//! that was made from a file usually ends with a line break.

use std::{ffi::OsString, str::FromStr};

use hyper::http::uri::Authority;

use super::BackupError;

/// The variables that name the store's URL. Of one cloud's, the first that is set is used.
const ENDPOINTS: [&str; 6] = [
    "AWS_ENDPOINT_URL_S3",
    "AWS_ENDPOINT_URL",
    "AWS_ENDPOINT",
    "GOOGLE_BASE_URL",
    "AZURE_STORAGE_ENDPOINT",
    "AZURE_ENDPOINT",
];

/// One cloud's variables, without the white space around their values. An empty one counts as not set.
pub(super) struct Variables {
    prefix: &'static str,
    /// Names and values. A later variable overrides an earlier one for the same setting.
    values: Vec<(String, String)>,
}

impl Variables {
    pub(super) fn new(prefix: &'static str, environment: impl IntoIterator<Item = (OsString, OsString)>) -> Self {
        let mut values = Vec::new();
        for (name, value) in environment {
            let (Some(name), Some(value)) = (name.to_str(), value.to_str()) else {
                // Skip a variable that is not UTF-8.
                continue;
            };
            let value = value.trim();
            let variable = (name.to_owned(), value.to_owned());
            match (prefix, name) {
                _ if value.is_empty() => {}
                // Two settings also have a name without the prefix.
                ("GOOGLE_", "SERVICE_ACCOUNT") | ("AZURE_", "IDENTITY_ENDPOINT") => values.insert(0, variable),
                _ if name.starts_with(prefix) => values.push(variable),
                _ => {}
            }
        }
        Self { prefix, values }
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.values.iter().find(|(found, _)| found == name).map(|(_, value)| value.as_str())
    }

    /// Returns the name and value of the variable that holds the store's URL.
    pub(super) fn endpoint(&self) -> Option<(&str, &str)> {
        ENDPOINTS.into_iter().find_map(|name| Some((name, self.get(name)?)))
    }

    /// Returns the variables with their names in lower case and without the prefix.
    pub(super) fn unprefixed(&self) -> impl Iterator<Item = (String, &str)> {
        self.values.iter().filter_map(|(name, value)| Some((name.strip_prefix(self.prefix)?.to_lowercase(), &**value)))
    }

    /// Passes each variable that is a setting of `builder` to `set`.
    pub(super) fn configure<Builder, Key: FromStr>(
        &self,
        mut builder: Builder,
        set: impl Fn(Builder, Key, String) -> Builder,
    ) -> Result<Builder, BackupError> {
        for (name, value) in &self.values {
            let Ok(key) = name.to_lowercase().parse() else { continue };
            if !is_valid(name, value) {
                // The value may be a secret, so the message omits it.
                return Err(BackupError::invalid_option(format!("{name} contains a character that is not allowed"))
                    .hint("Check its value for line breaks, spaces and quotation marks."));
            }
            builder = set(builder, key, value.clone());
        }
        Ok(builder)
    }
}

fn is_valid(name: &str, value: &str) -> bool {
    let ends_with = |suffixes: &[&str]| suffixes.iter().any(|suffix| name.ends_with(suffix));
    if ends_with(&["_SERVICE_ACCOUNT_KEY", "_CERTIFICATE"]) {
        // These hold a whole JSON or PEM document.
        true
    } else if ends_with(&["_REGION", "_ACCOUNT_NAME"]) {
        fits_in_host_name(value)
    } else if ends_with(&["_KEY_ID", "_TOKEN"]) {
        value.is_ascii() && !value.contains(char::is_control)
    } else {
        !value.contains(char::is_control)
    }
}

/// Accepts the same words as `object_store`.
pub(super) fn parse_boolean(text: &str) -> Result<bool, &'static str> {
    match text.to_ascii_lowercase().as_str() {
        "1" | "true" | "on" | "yes" | "y" => Ok(true),
        "0" | "false" | "off" | "no" | "n" => Ok(false),
        _ => Err("it must be true or false"),
    }
}

pub(super) fn fits_in_host_name(text: &str) -> bool {
    text.parse::<Authority>().is_ok()
}
