//! Query parameters.

use std::time::Duration;

use conclave_net::value;

use crate::{listing::Filter, reply::Error};

const DEFAULT_WAIT: Duration = Duration::from_secs(300);
const MAX_WAIT: Duration = Duration::from_secs(600);
const MAX_TAGS: usize = 64;

/// The parameters of all routes. Like Consul, a route ignores those that it does not use.
#[derive(Default)]
pub(crate) struct Params {
    pub(crate) token: String,
    /// Block until the result's index exceeds this one. 0 does not block.
    pub(crate) index: i64,
    pub(crate) wait: Duration,
    pub(crate) stale: bool,
    pub(crate) filter: Filter,
    /// The request selects nodes by metadata. Nodes have none, so nothing matches.
    pub(crate) node_meta: bool,
    pub(crate) enable: Option<bool>,
    /// The output of a check, or the reason for maintenance.
    pub(crate) note: String,
    pub(crate) replace_checks: bool,
    pub(crate) as_text: bool,
}

impl Params {
    pub(crate) fn parse(query: &str, datacenter: &str) -> Result<Self, Error> {
        let (mut params, mut consistent) = (Self::default(), false);
        for (name, text) in form_urlencoded::parse(query.as_bytes()) {
            let invalid = |expected| Error::invalid(format!("invalid value {text:?} for ?{name}: expected {expected}"));
            let boolean = || value::boolean(&text).ok_or_else(|| invalid("true or false"));
            match &*name {
                "stale" | "cached" => params.stale = true,
                "consistent" => consistent = true,
                "passing" => params.filter.passing = text.is_empty() || boolean()?,
                "replace-existing-checks" => params.replace_checks = text.is_empty() || boolean()?,
                _ if text.is_empty() => {}
                "index" => {
                    let index: u64 = text.parse().map_err(|_| invalid("the X-Consul-Index of an earlier response"))?;
                    params.index = index.try_into().unwrap_or(i64::MAX);
                }
                "wait" => params.wait = value::duration(&text).ok_or_else(|| invalid("a duration such as 30s"))?,
                "tag" if params.filter.tags.len() == MAX_TAGS => {
                    return Err(Error::invalid(format!("?tag may be given at most {MAX_TAGS} times")));
                }
                "tag" => params.filter.tags.push(text.into_owned()),
                "node-meta" => params.node_meta = true,
                "token" => params.token = text.into_owned(),
                "enable" => params.enable = Some(boolean()?),
                "note" | "reason" => params.note = text.into_owned(),
                "format" => params.as_text = text == "text",
                "dc" => check_datacenter(&text, datacenter)?,
                "ns" | "partition" if text == "default" => {}
                "filter" => return Err(Error::invalid("Conclave does not support ?filter; use ?tag and ?passing")),
                "ns" | "partition" | "peer" | "sameness-group" | "hash" => {
                    return Err(Error::invalid(format!("Conclave does not support ?{name}")));
                }
                _ => {}
            }
        }
        if consistent && params.stale {
            return Err(Error::invalid("?consistent cannot be combined with ?stale or ?cached"));
        }
        params.wait = if params.wait.is_zero() { DEFAULT_WAIT } else { params.wait.min(MAX_WAIT) };
        Ok(params)
    }
}

pub(crate) fn check_datacenter(requested: &str, own: &str) -> Result<(), Error> {
    if requested.is_empty() || requested.eq_ignore_ascii_case(own) {
        return Ok(());
    }
    Err(Error::invalid(format!("No path to datacenter {requested:?}: this cluster has --datacenter={own}")))
}
