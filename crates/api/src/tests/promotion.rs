//! Tests the check of a learner's feature level before it becomes a voter.

use std::time::Duration;

use bytes::Bytes;
use conclave_state::{error::Error, state::LEVEL};
use conclave_storage::types::MemberId;
use conclave_wire::conclave::raft::v1::{MemberAdd, MemberJoin, MemberVersion, command::Kind};

use super::services::on_a_member;
use crate::services::upgrade::require_cluster_level;

#[test]
fn a_learner_must_publish_a_sufficient_level() {
    on_a_member(|client| async move {
        let api = &client.api;
        let agreed = async {
            let mut poll = tokio::time::interval(Duration::from_millis(10));
            while !api.handle.has_level(LEVEL).await {
                poll.tick().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), agreed).await.expect("the cluster agrees on its level");

        let id = 7;
        let propose = async |command| api.handle.propose(command, Bytes::new()).await.unwrap();
        let peer_urls = vec!["http://127.0.0.1:1".to_owned()];
        propose(Kind::MemberAdd(MemberAdd { id, peer_urls, learner: true, max_learners: 1, ..Default::default() }))
            .await;
        propose(Kind::MemberJoin(MemberJoin { id, incarnation: 1, voter: false })).await;
        assert_eq!(require_cluster_level(api, MemberId(id)).await, Err(Error::LearnerNotReady.into()));

        let published = |level| Kind::MemberVersion(MemberVersion { member: id, level, major: 3, minor: 7, patch: 0 });
        propose(published(LEVEL - 1)).await;
        let refusal = require_cluster_level(api, MemberId(id)).await.unwrap_err();
        assert!(refusal.text.contains("does not support feature level"), "{refusal:?}");

        propose(published(LEVEL)).await;
        assert_eq!(require_cluster_level(api, MemberId(id)).await, Ok(()));
    });
}
