//! Parses `--oidc-issuer` and `--oidc-issuers-file`.

use std::{collections::BTreeMap, path::PathBuf};

use conclave_net::value;

use super::values::Values;
use crate::oidc::{DEFAULT_MAX_LIFETIME, KeyLocation, Remote, Source};

/// The only flag whose repeated values form a list.
pub(super) const ISSUER_FLAG: &str = "oidc-issuer";
pub(super) const ISSUER_SEPARATOR: &str = ";";

const OPTIONS: [&str; 8] = ["url", "kubernetes", "name", "audience", "keys", "ca", "token", "max-lifetime"];

pub(super) fn check(values: &Values<'_>) -> Result<Vec<Source>, String> {
    let mut sources = Vec::new();
    let file = values.text("oidc-issuers-file");
    if !file.is_empty() {
        sources.push(Source::IssuersFile(file.into()));
    }

    for text in values.text(ISSUER_FLAG).split(ISSUER_SEPARATOR).filter(|text| !text.trim().is_empty()) {
        sources.push(parse_issuer(text).map_err(|reason| format!("--{ISSUER_FLAG}: {reason}"))?);
    }
    Ok(sources)
}

pub(super) fn parse_issuer(text: &str) -> Result<Source, String> {
    let mut options = BTreeMap::new();
    for option in text.split(',') {
        let pair = option.trim().split_once('=').filter(|(_, value)| !value.is_empty());
        let (name, value) = pair.ok_or("each option must be name=value, as in url=URL,audience=AUDIENCE")?;
        if !OPTIONS.contains(&name) {
            return Err(format!("unknown option {name:?}; the options are {}", OPTIONS.join(", ")));
        }
        if options.insert(name, value).is_some() {
            return Err(format!("{name} is given twice; repeat the flag for each issuer"));
        }
    }

    let option = |name: &str| options.get(name).copied();
    let remote = |url| Remote::new(url, option("ca").map(PathBuf::from), option("token").map(PathBuf::from));
    let keys = match (option("url"), option("kubernetes"), option("keys")) {
        (None, Some(_), Some(_)) => return Err("keys needs url, because kubernetes supplies its own keys".to_owned()),
        (Some(url), None, Some(keys)) if keys.contains("://") => {
            KeyLocation::KeySet { url: url.to_owned(), remote: remote(keys)? }
        }
        (Some(_), None, Some(_)) if option("ca").or(option("token")).is_some() => {
            return Err("with keys in a file, nothing is fetched, so ca and token do not apply".to_owned());
        }
        (Some(url), None, Some(path)) => KeyLocation::File { url: url.to_owned(), path: path.into() },
        (Some(url), None, None) => KeyLocation::Issuer(remote(url)?),
        (None, Some(url), None) => KeyLocation::Kubernetes(remote(url)?),
        _ => return Err("give either url or kubernetes".to_owned()),
    };

    let audience = option("audience").filter(|audience| Some(*audience) != option("url").or(option("kubernetes")));
    let audience = audience.ok_or("give an audience that names only this cluster")?.to_owned();
    let max_lifetime = option("max-lifetime").map_or(Some(DEFAULT_MAX_LIFETIME), value::duration);
    let max_lifetime =
        max_lifetime.filter(|time| !time.is_zero()).ok_or("max-lifetime must be a positive duration, such as 48h")?;
    Ok(Source::Flag { keys, name: option("name").map(str::to_owned), audience, max_lifetime })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::file::parse_text;

    #[test]
    fn a_configuration_file_can_list_issuers() -> Result<(), String> {
        let first = "url=https://a.example,audience=x";
        let second = "kubernetes=https://b.example,audience=y";
        for text in [format!("oidc-issuer:\n- {first}\n- {second}\n"), format!("oidc-issuer: {first}; {second}\n")] {
            assert_eq!(
                check(&Values { provided: &parse_text(&text)? })?,
                [parse_issuer(first)?, parse_issuer(second)?]
            );
        }
        Ok(())
    }
}
