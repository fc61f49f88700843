//! Collects the members' hashes of one revision from their peer ports.
//!
//! Every corruption check starts with [`Comparison::with_voters`], and [`Comparison::decision`] then names the members
//! that differ from the majority. The leader asks learners and read replicas afterwards
//! ([`Comparison::check_non_voters`]), because their hashes do not count towards that majority.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use conclave_node::handle::Handle;
use conclave_state::{
    members::{self, Member, Members, Voters},
    mvcc,
};
use conclave_storage::types::{ClusterId, MemberId, Revision};
use tokio::task::{JoinSet, spawn_blocking};

use super::decision::{Decision, Sample, decide};
use crate::peer::PeerPages;

/// This member's hash at a revision, and the hashes that other members have supplied so far.
pub(super) struct Comparison {
    pub(super) revision: Revision,
    cluster: ClusterId,
    local: MemberId,
    members: Members,
    voters: Voters,
    own: Sample,
    samples: BTreeMap<MemberId, Sample>,
    pages: Arc<PeerPages>,
    timeout: Duration,
}

impl Comparison {
    /// Collects the hashes of this member and the voters at a revision (0 means current). Returns `None` if there is no
    /// other member or no local hash.
    pub(super) async fn with_voters(
        handle: &Handle,
        pages: &Arc<PeerPages>,
        revision: Revision,
        timeout: Duration,
    ) -> Option<Self> {
        let status = handle.status();
        let members = members::all(&handle.read_view().view);
        if !members.has_other_than(status.member) {
            return None;
        }

        let published = handle.published().clone();
        let (hashed, _) = spawn_blocking(move || mvcc::hash_published(&published, revision)).await.ok()?.ok()?;
        let own = Sample { hash: hashed.hash, compacted: hashed.compacted };
        let mut comparison = Self {
            revision: hashed.revision,
            cluster: status.cluster,
            local: status.member,
            voters: members.voters(),
            members,
            own,
            samples: [(status.member, own)].into(),
            pages: Arc::clone(pages),
            timeout,
        };
        comparison.collect(Voters::contains).await;
        Some(comparison)
    }

    pub(super) fn decision(&self) -> Decision {
        decide(&self.voters, self.own, &self.samples)
    }

    /// Compares the members without a vote, and asks those that differ from the voters to verify their data.
    pub(super) async fn check_non_voters(mut self) {
        self.collect(|voters, id| !voters.contains(id)).await;
        let Decision::Corrupt(differing) = self.decision() else { return };

        let non_voters = self.members.iter().filter(|member| !self.voters.contains(member.id));
        for member in non_voters.filter(|member| differing.contains(&member.id)) {
            let id = format!("{:x}", member.id.0);
            tracing::error!(member = %id, revision = self.revision.0, "a member's data differs from the voters'");
            let accepted = |response: &str| body(response).map(drop);
            if let Err(reason) = get(&self.pages, member, "/members/hashkv?verify", self.timeout, accepted).await {
                tracing::error!(member = %id, reason, "cannot ask the member to verify its data; stop or replace it");
            }
        }
    }

    /// Requests the hashes of the other members that `is_wanted` selects, concurrently, and adds them to `samples`.
    async fn collect(&mut self, is_wanted: fn(&Voters, MemberId) -> bool) {
        let Self { cluster, revision, timeout, .. } = *self;
        // Hashing reads all keys, so a member accepts only one request from voters and one from non-voters at a time.
        // The request names its kind, so that a non-voter never takes the turn that a voter needs.
        let role = if self.voters.contains(self.local) { "" } else { "&non-voter" };
        let mut calls = JoinSet::new();
        for member in self.members.iter().filter(|member| member.id != self.local && is_wanted(&self.voters, member.id))
        {
            let member = member.clone();
            let pages = Arc::clone(&self.pages);
            calls.spawn(async move {
                let path = format!("/members/hashkv?revision={revision}{role}");
                let parse = |response: &str| parse_sample(response, cluster.0, member.id, revision);
                (member.id, get(&pages, &member, &path, timeout, parse).await)
            });
        }

        for (id, response) in calls.join_all().await {
            match response {
                Ok(sample) => {
                    self.samples.insert(id, sample);
                }
                Err(reason) => {
                    tracing::warn!(member = %format_args!("{:x}", id.0), reason, "a member could not be compared");
                }
            }
        }
    }
}

/// Requests `path` from each of the member's addresses until `parse` accepts a response.
async fn get<T>(
    pages: &PeerPages,
    member: &Member,
    path: &str,
    timeout: Duration,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Result<T, String> {
    let attempts = async {
        let mut last_error = "the member has no address".to_owned();
        for url in &member.peer_urls {
            match pages
                .http_get(member.id, url, path)
                .await
                .and_then(|response| parse(&String::from_utf8_lossy(&response)))
            {
                Ok(parsed) => return Ok(parsed),
                Err(error) => last_error = format!("{url}: {error}"),
            }
        }
        Err(last_error)
    };
    tokio::time::timeout(timeout, attempts).await.unwrap_or_else(|_| Err("request timed out".to_owned()))
}

/// Returns the body of a successful response. The body of any other response is the error.
fn body(response: &str) -> Result<&str, String> {
    let (head, body) = response.split_once("\r\n\r\n").ok_or("invalid HTTP response")?;
    if head.starts_with("HTTP/1.1 200") { Ok(body.trim()) } else { Err(body.trim().to_owned()) }
}

fn parse_sample(response: &str, cluster: u64, member: MemberId, revision: Revision) -> Result<Sample, String> {
    let json: serde_json::Value = serde_json::from_str(body(response)?).map_err(|error| error.to_string())?;
    let id = |field: &str| json[field].as_str().and_then(|text| u64::from_str_radix(text, 16).ok());
    if (id("cluster_id"), id("member_id")) != (Some(cluster), Some(member.0)) {
        return Err("a different member responded".to_owned());
    }
    if json["hash_revision"].as_i64() != Some(revision.0) {
        return Err("the hash is for a different revision".to_owned());
    }
    let hash = json["hash"].as_u64().and_then(|hash| u32::try_from(hash).ok());
    match (hash, json["compact_revision"].as_i64()) {
        (Some(hash), Some(compacted)) => Ok(Sample { hash, compacted: Revision(compacted) }),
        _ => Err("the response has no hash".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_responses_are_validated() {
        let response = |status: &str, body: &str| {
            parse_sample(
                &format!("HTTP/1.1 {status}\r\ncontent-type: x\r\n\r\n{body}"),
                0xab,
                MemberId(0xcd),
                Revision(7),
            )
        };
        let body = |member: &str, revision: i64| {
            format!(
                "{{\"cluster_id\":\"ab\",\"member_id\":\"{member}\",\"hash\":5,\"compact_revision\":-1,\"hash_revision\":{revision}}}"
            )
        };
        assert_eq!(response("200 OK", &body("cd", 7)), Ok(Sample { hash: 5, compacted: Revision(-1) }));
        assert_eq!(response("200 OK", &body("ce", 7)), Err("a different member responded".to_owned()));
        assert_eq!(response("200 OK", &body("cd", 8)), Err("the hash is for a different revision".to_owned()));
        assert_eq!(response("400 Bad Request", "it is a future revision\n"), Err("it is a future revision".to_owned()));
        assert!(response("200 OK", "{}").is_err() && parse_sample("nonsense", 1, MemberId(1), Revision(1)).is_err());
    }
}
