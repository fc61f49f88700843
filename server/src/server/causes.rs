//! Failures that prevent a member from starting or remaining in its cluster.

use conclave_node::{
    peers::bootstrap::Objection,
    startup::error::{EXIT_IDENTITY, EXIT_REMOVED},
};
use conclave_storage::{failure::Failure, types::MemberId};

/// How a member that has lost its data returns to its cluster.
const REPLACE: &str = "run `conclavectl cluster replace NAME` with this member's name, and start it on an empty \
                       directory with --join or --bootstrap-or-join. For a learner, a read replica or a member that \
                       the cluster no longer lists, see docs/operations/replacing-a-member.md";

/// The peer `by` has recorded `known` as this member's *incarnation*, the random number that identifies a data
/// directory, but the present directory has another.
pub(super) fn emptied(by: u64, known: u64) -> Failure {
    Failure {
        code: EXIT_IDENTITY,
        cause: "disk-emptied",
        text: format!(
            "member {by:x} knows this member under the incarnation {known:x}, which does not match its data \
             directory. The directory was emptied or replaced, so this member has lost its votes and cannot \
             safely reuse its ID. Restore the directory, or {REPLACE}. If the cluster has never stored data, empty \
             the data directories of all members and restart them"
        ),
    }
}

/// Like [`emptied`], for a member that has run Raft with its present data directory.
pub(super) fn created_twice(by: MemberId, known: u64) -> Failure {
    let text = format!(
        "the cluster was created twice: member {by:x} belongs to another history, in which this member has the \
         incarnation {known:x}. This data directory may hold acknowledged writes that the other history lacks, so do \
         not delete it. To end the outage, stop member {by:x} and start this member again. To compare the two \
         histories and choose one, see docs/operations/created-twice.md",
        by = by.0
    );
    Failure { code: EXIT_IDENTITY, cause: "disk-emptied", text }
}

/// An empty data directory was about to create a cluster, and met a member that has data.
pub(super) fn cluster_exists(Objection { peer, peer_urls, rejection }: &Objection) -> Failure {
    let text = format!(
        "cannot create a new cluster: member {:x} of cluster {:x} at {} has data, and the handshake with it was refused \
         ({}). This member's data directory is empty. If it belongs to that cluster, whose IDs change in a restore or \
         recovery, mount its data directory, or {REPLACE}. To create a new cluster instead, stop that member, \
         empty this data directory and start again",
        peer.member.0,
        peer.cluster.0,
        peer_urls.join(","),
        rejection.text()
    );
    Failure { code: EXIT_IDENTITY, cause: "disk-emptied", text }
}

/// A peer reports that this member was removed.
pub(super) fn removed(member: MemberId, by: MemberId) -> Failure {
    let text = format!(
        "member {:x} reports: the member has been permanently removed from the cluster. Its data was kept. Its \
         ID {:x} cannot be reused: to rejoin, add a new learner and start it with an empty data directory \
         (docs/operations/replacing-a-member.md)",
        by.0, member.0
    );
    Failure { code: EXIT_REMOVED, cause: "removed", text }
}

/// Sorts a failure by how the member must stop. A removal is returned as `Ok`, so the caller can stop gracefully before
/// it reports the failure. Any other failure is returned as `Err`, and stops the member immediately.
pub(super) fn accept_only_removal(failure: Failure) -> Result<Failure, Failure> {
    if failure.code == EXIT_REMOVED { Ok(failure) } else { Err(failure) }
}

/// The member's configuration conflicts with existing state.
pub(super) fn rejected(text: String) -> Failure {
    Failure { code: EXIT_IDENTITY, cause: "identity-mismatch", text }
}

/// A joining member's ID has already run with a different data directory.
pub(super) fn already_claimed(member: MemberId) -> Failure {
    let text = format!(
        "member {:x}, which has these peer URLs, has run before with another data directory. Starting with an \
         empty one would lose its votes and log. Restore that directory, or {REPLACE}",
        member.0
    );
    Failure { code: EXIT_IDENTITY, cause: "disk-emptied", text }
}

/// The cluster has no member with these peer URLs.
pub(super) fn unexpected(own: &str, members: &str) -> Failure {
    // With authentication, the cluster does not list its members to an outsider.
    let listed = if members.is_empty() { String::new() } else { format!(". The current peer URLs are {members}") };
    let text = format!(
        "no member of the cluster has the peer URLs {own}: add it first (`conclavectl member add NAME \
         --peer-urls={own} --learner`), and promote it once it has caught up{listed}"
    );
    Failure { code: EXIT_IDENTITY, cause: "not-a-member", text }
}
