//! Failures that prevent a member from starting or remaining in its cluster.

use crate::{failure::Failure, node, types::MemberId};

impl Failure {
    /// A peer has recorded a different incarnation for this member.
    pub(super) fn emptied(by: u64, known: u64) -> Self {
        Self {
            code: node::EXIT_IDENTITY,
            cause: "disk-emptied",
            text: format!(
                "member {by:x} knows this member under the incarnation {known:x}, which does not match its data \
                 directory. The directory was emptied or replaced, so this member has lost its votes and cannot \
                 safely reuse its ID. Restore the directory, or remove the member from its cluster and add it under \
                 a new id. If the cluster has never stored data, empty the data directories of all members and \
                 restart them"
            ),
        }
    }

    /// A peer reports that this member was removed.
    pub(super) fn removed(member: MemberId, by: MemberId) -> Self {
        let text = format!(
            "member {:x} reports: the member has been permanently removed from the cluster. Its data was kept. Its \
             ID {:x} cannot be reused: to rejoin, add a new member and start it with an empty data directory",
            by.0, member.0
        );
        Self { code: node::EXIT_REMOVED, cause: "removed", text }
    }

    /// Returns `Ok` for a removal, which allows a graceful stop. Other failures stop the member immediately.
    pub(super) fn unless_removed(self) -> Result<Option<Self>, Self> {
        if self.code == node::EXIT_REMOVED { Ok(Some(self)) } else { Err(self) }
    }

    /// The member's configuration conflicts with existing state.
    pub(super) fn refused(text: String) -> Self {
        Self { code: node::EXIT_IDENTITY, cause: "identity-mismatch", text }
    }

    /// A joining member's ID has already run with a different data directory.
    pub(super) fn taken(member: MemberId) -> Self {
        let text = format!(
            "member {:x}, which has these peer URLs, has run before with another data directory. Starting with an \
             empty one would lose its votes and log. Restore that directory, or remove the member and add it again",
            member.0
        );
        Self { code: node::EXIT_IDENTITY, cause: "disk-emptied", text }
    }

    /// The cluster has no member with these peer URLs.
    pub(super) fn unexpected(own: &str, members: &str) -> Self {
        let text = format!(
            "no member of the cluster has the peer URLs {own}: add it first (`etcdctl member add NAME \
             --peer-urls={own}`). The current peer URLs are {members}"
        );
        Self { code: node::EXIT_IDENTITY, cause: "not-a-member", text }
    }
}

impl From<String> for Failure {
    fn from(text: String) -> Self {
        Self { code: 1, cause: "failed", text }
    }
}

impl From<node::StartError> for Failure {
    fn from(error: node::StartError) -> Self {
        let (code, cause) = error.exit();
        Self { code, cause, text: error.to_string() }
    }
}
