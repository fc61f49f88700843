//! Fuzzes command lines, environment variables, configuration files and value parsing.

use std::time::Duration;

use conclave_net::{
    url::{Endpoint, Url},
    value,
};

use super::{Invocation, check, file, read};

/// The first byte selects how the rest is interpreted.
pub(crate) fn config(input: &[u8]) {
    let Some((&selector, rest)) = input.split_first() else { return };
    let Ok(text) = std::str::from_utf8(rest) else { return };
    match selector % 4 {
        0 => drop(file::parse_text(text).and_then(check)),
        1 => {
            // This target must not read files.
            let words = text.lines().filter(|line| !line.contains("config-file")).map(str::to_owned);
            if let Ok(Invocation::Help(topic)) = read(words, []) {
                drop(super::help(&topic));
            }
        }
        2 => {
            let variables = text.lines().filter_map(|line| line.split_once('='));
            let variables = variables.filter(|(name, _)| *name != "ETCD_CONFIG_FILE");
            drop(read([], variables.map(|(name, value)| (name.to_owned(), value.to_owned()))));
        }
        _ => values(text),
    }
}

/// Checks that parsed values survive a round trip.
fn values(text: &str) {
    if let Some(number) = value::number(text) {
        assert_eq!(value::number(&number.to_string()), Some(number));
    }
    if let Some(number) = value::signed(text) {
        assert_eq!(value::signed(&number.to_string()), Some(number));
    }
    if let Some(time) = value::duration(text) {
        assert!(time <= Duration::from_nanos(i64::MAX.unsigned_abs()), "longer than Go has them");
        assert_eq!(value::duration(&format!("{}ns", time.as_nanos())), Some(time));
    }
    if let Ok(url) = Url::parse(text) {
        assert_eq!(Url::parse(&url.to_string()), Ok(url));
    }
    if let Ok(endpoint) = Endpoint::parse(text) {
        assert_eq!(Endpoint::parse(&endpoint.to_string()), Ok(endpoint));
    }
    drop(conclave_net::initial_cluster::named_members(text));
    drop(super::logs::parse_rotation(text));
    drop(super::oidc::parse_issuer(text));
    drop(super::tokens::parse(text, &mut Vec::new()));
}
