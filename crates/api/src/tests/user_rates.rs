//! Tests how calls count against `--max-requests-per-user`.

use std::{rc::Rc, sync::Arc, time::Duration};

use conclave_wire::{etcdserverpb as pb, v3electionpb::LeaderRequest, v3lockpb::LockRequest};
use prost::Message;

use super::services::{Client, bytes, on_a_member};
use crate::Admission;

/// Enables authentication, and returns a token of the root user.
async fn enable_auth(client: &Client) -> String {
    let user = pb::AuthUserAddRequest { name: "root".into(), password: "pw".into(), ..Default::default() };
    client.unary::<()>("/etcdserverpb.Auth/UserAdd", &user).await.unwrap();
    let grant = pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
    client.unary::<()>("/etcdserverpb.Auth/UserGrantRole", &grant).await.unwrap();
    client.unary::<()>("/etcdserverpb.Auth/AuthEnable", &()).await.unwrap();

    let login = pb::AuthenticateRequest { name: "root".into(), password: "pw".into() };
    client.unary::<pb::AuthenticateResponse>("/etcdserverpb.Auth/Authenticate", &login).await.unwrap().token
}

#[test]
fn a_unary_call_with_several_authorization_checks_counts_once() {
    on_a_member(|mut client| async move {
        let token = enable_auth(&client).await;
        for (path, message) in [
            ("/etcdserverpb.Auth/UserList", Vec::new()),
            ("/etcdserverpb.Auth/RoleList", Vec::new()),
            ("/etcdserverpb.Lease/LeaseTimeToLive", pb::LeaseTimeToLiveRequest { id: 1, keys: false }.encode_to_vec()),
            ("/v3lockpb.Lock/Lock", LockRequest { name: bytes("lock"), lease: 0 }.encode_to_vec()),
        ] {
            // Each call starts with an allowance of exactly one request.
            Rc::get_mut(&mut client.api).unwrap().admission = Arc::new(Admission::new(1, Duration::MAX, None));

            let status = client.raw(path, &message, &[("token", token.as_str())]).await.status().await;
            assert_eq!(status, ("0".to_owned(), String::new()), "{path}");
        }
    });
}

#[test]
fn asking_for_the_leader_of_an_election_counts() {
    on_a_member(|mut client| async move {
        let token = enable_auth(&client).await;
        Rc::get_mut(&mut client.api).unwrap().admission = Arc::new(Admission::new(1, Duration::MAX, None));
        let message = LeaderRequest { name: bytes("election") }.encode_to_vec();
        let headers = [("token", token.as_str())];

        // The allowance refills with time, so a slow machine may need more than two calls to exhaust it.
        for _ in 0..100 {
            let (_, error) = client.raw("/v3electionpb.Election/Leader", &message, &headers).await.status().await;
            if error.contains("too many requests") {
                return;
            }
            assert_eq!(error, "election: no leader");
        }
        panic!("no call was refused");
    });
}
