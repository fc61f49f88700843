//! Queries the certificates that members will use in their next handshakes.

use std::collections::{BTreeMap, BTreeSet};

use conclave_proto::conclave::admin::v1::{self as admin, admin_client::AdminClient};
use tokio::task::JoinSet;

use super::{
    Credentials,
    ask::{DEADLINE, connect},
};
use crate::plan::{Authority, Serial};

/// The certificates loaded on all ports of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loaded {
    /// SHA-256 of the member's certificate.
    pub shown: [u8; 32],
    pub trusted: BTreeSet<Authority>,
}

/// Queries the members at `urls`. A member maps to `None` if it does not respond or has loaded only some of its files.
pub async fn loaded(
    urls: BTreeMap<Serial, Option<String>>,
    tls: Option<&Credentials>,
) -> BTreeMap<Serial, Option<Loaded>> {
    let mut answers: BTreeMap<_, _> = urls.keys().map(|serial| (*serial, None)).collect();
    let mut asked = JoinSet::new();
    for (serial, url) in urls {
        let tls = tls.cloned();
        asked.spawn(async move {
            let channel = connect(&url?, tls.as_ref(), DEADLINE).await?;
            let answer = AdminClient::new(channel).certificates(admin::CertificatesRequest {}).await.ok()?;
            Some((serial, read(&answer.into_inner().certificates)?))
        });
    }
    while let Some(answer) = asked.join_next().await {
        answers.extend(answer.ok().flatten().map(|(serial, loaded)| (serial, Some(loaded))));
    }
    answers
}

fn read(certificates: &[admin::Certificate]) -> Option<Loaded> {
    let mut doors: BTreeMap<&str, (Option<[u8; 32]>, BTreeSet<Authority>)> = BTreeMap::new();
    for one in certificates {
        let fingerprint = <[u8; 32]>::try_from(&one.sha256[..]).ok().filter(|_| one.trouble.is_empty())?;
        let (shown, trusted) = doors.entry(&one.door).or_default();
        if one.authority {
            trusted.insert(Authority(fingerprint));
        } else {
            *shown = Some(fingerprint);
        }
    }
    let mut all = doors.into_values();
    let first = all.next()?;
    let is_whole = all.all(|other| other == first);
    let (shown, trusted) = first;
    shown.filter(|_| is_whole).map(|shown| Loaded { shown, trusted })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn certificate(door: &str, byte: u8, authority: bool) -> admin::Certificate {
        admin::Certificate { door: door.to_owned(), sha256: vec![byte; 32].into(), authority, ..Default::default() }
    }

    #[test]
    fn partly_loaded_certificates_do_not_count() {
        let at = |door, shown, trusted: &[u8]| {
            let trusted = trusted.iter().map(move |byte| certificate(door, *byte, true));
            std::iter::once(certificate(door, shown, false)).chain(trusted).collect::<Vec<_>>()
        };
        let whole = Loaded { shown: [1; 32], trusted: BTreeSet::from([Authority([8; 32]), Authority([9; 32])]) };
        assert_eq!(read(&[at("client", 1, &[8, 9]), at("members", 1, &[9, 8])].concat()), Some(whole));
        assert_eq!(read(&[at("client", 1, &[8, 9]), at("members", 1, &[8])].concat()), None);
        assert_eq!(read(&[at("client", 1, &[8]), at("members", 2, &[8])].concat()), None);
        let mut old = at("client", 1, &[8]);
        old[0].trouble = "the key is not there".to_owned();
        assert_eq!(read(&old), None);
        assert_eq!(read(&[]), None);
    }
}
