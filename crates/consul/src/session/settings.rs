//! Parses the body of `session/create`. As in Consul, unknown fields are ignored.

use std::{ops::RangeInclusive, time::Duration};

use conclave_net::value;
use conclave_registry::{
    consul_records::{Behavior, Session},
    liveness,
};
use serde_json::Value;

use crate::{fields::Fields, reply::Error};

const DEFAULT_LOCK_DELAY: Duration = Duration::from_secs(15);
const TTLS: RangeInclusive<Duration> = Duration::from_secs(10)..=Duration::from_secs(24 * 3_600);
/// Limits the request body, because every renewal reads and returns the settings.
const MAX_SETTINGS_BYTES: usize = 64 << 10;

/// Returns the session, without an ID or owner, and its TTL, which is zero if it has none.
pub(crate) fn parse(body: &[u8], own_node: &str) -> Result<(Session, Duration), Error> {
    if body.len() > MAX_SETTINGS_BYTES {
        return Err(Error::too_large(body.len(), MAX_SETTINGS_BYTES));
    }
    let (mut session, behavior) = decode(body, own_node)?;

    if session.node.is_empty() {
        return Err(Error::internal("Must provide Node"));
    }
    match &*behavior {
        "" | "release" => {}
        "delete" => session.behavior = Behavior::Delete,
        other => return Err(Error::internal(format!("Invalid Behavior setting '{other}'"))),
    }
    let ttl = parse_ttl(&session.ttl)?;
    Ok((session, ttl))
}

/// Returns the session, and the name of its behavior.
fn decode(body: &[u8], own_node: &str) -> Result<(Session, String), Error> {
    let mut fields = if matches!(body.trim_ascii(), b"" | b"null") { Fields::default() } else { Fields::parse(body)? };
    let checks = fields.take::<Option<Vec<String>>>("Checks")?;
    let node_checks = match fields.take::<Option<Vec<String>>>("NodeChecks")? {
        Some(given) => given,
        // An empty `Checks` also turns the default check off.
        None if checks.as_ref().is_some_and(Vec::is_empty) => Vec::new(),
        None => vec![liveness::CHECK_ID.to_owned()],
    };
    let service_checks = match fields.take::<Option<Vec<Fields>>>("ServiceChecks")? {
        Some(checks) => {
            Some(checks.into_iter().map(|mut check| check.take("ID")).collect::<Result<Vec<String>, Error>>()?)
        }
        None => None,
    };
    let session = Session {
        id: String::new(),
        create_index: 0,
        name: fields.take("Name")?,
        node: fields.take::<Option<String>>("Node")?.unwrap_or_else(|| own_node.to_owned()),
        owner: String::new(),
        behavior: Behavior::Release,
        lock_delay_ns: parse_lock_delay(&fields.take("LockDelay")?)?.as_nanos().try_into().unwrap_or(u64::MAX),
        ttl: fields.take("TTL")?,
        check_node: String::new(),
        checks: checks.unwrap_or_default(),
        node_checks,
        service_checks,
    };
    Ok((session, fields.take("Behavior")?))
}

/// Consul reads a number below 1,000 as seconds, a larger one as nanoseconds, and a negative delay as none.
fn parse_lock_delay(given: &Value) -> Result<Duration, Error> {
    let delay = match given {
        Value::Null => Some(DEFAULT_LOCK_DELAY),
        Value::String(text) => match text.strip_prefix('-') {
            Some(magnitude) => value::duration(magnitude).map(|_| Duration::ZERO),
            None => value::duration(text),
        },
        number => number.as_f64().map(|number| match number as u64 {
            seconds @ ..1_000 => Duration::from_secs(seconds),
            nanoseconds => Duration::from_nanos(nanoseconds),
        }),
    };
    let shown = || given.as_str().map_or_else(|| given.to_string(), str::to_owned);
    delay.ok_or_else(|| Error::invalid(format!("Request decode failed: time: invalid duration {}", shown())))
}

fn parse_ttl(text: &str) -> Result<Duration, Error> {
    let (sign, magnitude) = text.strip_prefix('-').map_or(("", text), |magnitude| ("-", magnitude));
    match value::duration(magnitude) {
        _ if text.is_empty() => Ok(Duration::ZERO),
        Some(ttl) if ttl.is_zero() || (sign.is_empty() && TTLS.contains(&ttl)) => Ok(ttl),
        Some(ttl) => Err(Error::internal(format!(
            "Invalid Session TTL '{sign}{}', must be between [10s=24h0m0s]",
            ttl.as_nanos()
        ))),
        None => Err(Error::internal(format!("Session TTL '{text}' invalid: time: invalid duration {text}"))),
    }
}
