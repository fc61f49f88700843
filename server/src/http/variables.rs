//! Serves `/debug/vars`: the Go expvar variables that have an equivalent here.

use bytes::Bytes;
use conclave_storage::types::MemberId;
use http::{Response, StatusCode};
use rustix::process::{Resource, getrlimit};
use serde_json::{Map, json};

use super::{Http, reply};

/// Flags whose values are redacted. `--discovery-user` may have the form `user:password`.
const SECRET_FLAGS: [&str; 4] =
    ["discovery-password", "discovery-user", "initial-root-password", "zookeeper-super-digest"];

impl Http {
    pub(super) fn variables(&self) -> Response<Bytes> {
        let status = self.handle.status();
        let id = |member: MemberId| format!("{:x}", member.0);
        let is_leader = status.leader == Some(status.member);
        // Only the leader tracks replication progress.
        let members = self.handle.progress().map(|progress| progress.members).unwrap_or_default();
        let progress: Map<_, _> =
            members.iter().map(|member| (id(member.id), json!({ "match": member.matched.0 }))).collect();
        let raft = json!({
            "id": id(status.member),
            "term": status.term.0,
            "commit": status.committed.0,
            "lead": status.leader.map_or_else(|| "0".to_owned(), id),
            "raftState": if is_leader { "StateLeader" } else { "StateFollower" },
            "applied": status.applied.0,
            "progress": progress,
        });
        let body = json!({
            "cmdline": command_line(),
            "file_descriptor_limit": getrlimit(Resource::Nofile).current,
            "raft.status": raft,
        });
        reply(StatusCode::OK, "application/json; charset=utf-8", body.to_string())
    }
}

/// Returns the command line with passwords redacted.
pub(super) fn command_line() -> Vec<String> {
    without_secrets(std::env::args())
}

fn without_secrets(arguments: impl Iterator<Item = String>) -> Vec<String> {
    // A Go-style flag takes its value after `=` or as the next argument.
    let is_secret = |flag: &str| SECRET_FLAGS.contains(&flag.trim_start_matches('-'));
    let mut follows_secret_flag = false;
    let mut displayed = Vec::new();
    for argument in arguments {
        if follows_secret_flag {
            follows_secret_flag = false;
            displayed.push("...".to_owned());
        } else if let Some((flag, _)) = argument.split_once('=')
            && is_secret(flag)
        {
            displayed.push(format!("{flag}=..."));
        } else {
            follows_secret_flag = is_secret(&argument);
            displayed.push(argument);
        }
    }
    displayed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_line_passwords_are_redacted() {
        let line = "conclave --name=a --discovery-password=p -discovery-password p --discovery-user u:p --discovery-user=u:p -b";
        let displayed = without_secrets(line.split(' ').map(str::to_owned)).join(" ");
        let expected = "conclave --name=a --discovery-password=... -discovery-password ... --discovery-user ... \
                        --discovery-user=... -b";
        assert_eq!(displayed, expected);
    }

    #[test]
    fn the_super_digest_is_redacted() {
        let arguments = ["--zookeeper-super-digest=super:aGFzaA==".to_owned()];
        assert_eq!(without_secrets(arguments.into_iter()), ["--zookeeper-super-digest=..."]);
    }
}
