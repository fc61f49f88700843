//! Failures that prevent a member from starting or remaining in its cluster.

use crate::{failure::Failure, node, types::MemberId};

impl Failure {
    /// A peer has recorded a different incarnation for this member.
    pub(super) fn emptied(by: u64, known: u64) -> Self {
        Self {
            code: node::EXIT_IDENTITY,
            cause: "disk-emptied",
            text: format!(
                "member {by:x} knows this member under the incarnation {known:x}, which its data folder does not have: the \
                 folder was emptied or exchanged, and with it what this member promised is forgotten. It must not vote \
                 again under its id. Restore the folder, or remove the member from its cluster and add it under a new \
                 id. If the cluster never served anything, empty the folders of all its members and start them again"
            ),
        }
    }

    /// A peer reports that this member was removed.
    pub(super) fn removed(member: MemberId, by: MemberId) -> Self {
        let text = format!(
            "member {:x} says: the member has been permanently removed from the cluster. Its data was kept. Its id {:x} never \
             comes back: to have this machine in the cluster again, add a member and start it with an empty data folder",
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
            "the member with these peer URLs, {:x}, has run before with another data folder, and must not run again with \
             an empty one: what it promised would be forgotten. Restore that folder, or remove the member and add it anew",
            member.0
        );
        Self { code: node::EXIT_IDENTITY, cause: "disk-emptied", text }
    }

    /// The cluster has no member with these peer URLs.
    pub(super) fn unexpected(own: &str, members: &str) -> Self {
        let text = format!(
            "no member of the cluster has the peer URLs {own}: add it first (`etcdctl member add NAME --peer-urls={own}`). \
             The members are reached at {members}"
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
