//! Tests the certificates in the Secrets with complete handshakes and a real verifier.

mod handshake;
mod refusals;
mod unverified;
mod world;

use conclave_operator::{
    certificates::{CertificateState, Next, credentials, domain, progress_of},
    manifest::Names,
    resource::{Auth, ConclaveUser, Phase, Retention},
};
use handshake::has_name;
use serde_json::json;
use world::World;

const DAY_S: u64 = 24 * 60 * 60;

#[test]
fn member_certificates_cover_every_host_name() {
    let mut world = World::new(&json!({ "hosts": ["etcd.example.com", "*.example.org", "2001:DB8::0001"] }));
    world.settle();
    let (client, members) = (world.secret("orders-client"), world.secret("orders-members"));
    let known = [
        "orders",
        "orders.shop",
        "orders.shop.svc",
        "orders.shop.svc.lab.example",
        "orders-peers.shop.svc",
        "orders-12.orders-peers.shop",
        "orders-12.orders-peers.shop.svc",
        "orders-12.orders-peers.shop.svc.lab.example",
        "localhost",
        "127.0.0.1",
        "::1",
        "etcd.example.com",
        "a.example.org",
        "2001:db8::1",
    ];
    for host in known {
        world.handshake(&client, &members, host).unwrap_or_else(|error| panic!("{host}: {error}"));
        world.handshake(&members, &members, host).unwrap_or_else(|error| panic!("a member to {host}: {error}"));
    }
    for unknown in ["books.shop.svc", "orders-0.books-peers.shop.svc", "orders.bank.svc", "127.0.0.2"] {
        world.handshake(&client, &members, unknown).unwrap_err();
    }
}

/// A peer certificate allows voting, and the server identifies one by this name.
#[test]
fn client_certificates_cannot_act_as_members() {
    let mut world = World::new(&json!({}));
    world.settle();
    let name = Names::of(&world.objects.cluster).shared_member_host();
    assert!(has_name(&world.secret("orders-members"), &name));
    assert!(!has_name(&world.secret("orders-client"), &name));
    world.handshake(&world.secret("orders-client"), &world.secret("orders-client"), &name).unwrap_err();
    // Another cluster has another CA.
    let mut other = World::new(&json!({}));
    other.settle();
    world.handshake(&other.secret("orders-client"), &world.secret("orders-members"), &name).unwrap_err();
}

#[test]
fn a_settled_cluster_causes_no_writes() {
    let mut world = World::new(&json!({ "hosts": ["::0001"] }));
    assert_eq!(world.settle().len(), 3);
    assert_eq!(world.settle(), [""; 0]);
    world.now_s += 59 * DAY_S;
    assert_eq!(world.settle(), [""; 0]);
    let ca = world.secret("orders-authority");
    world.now_s += 2 * DAY_S;
    assert_eq!(world.settle().len(), 2, "members and clients");
    assert_eq!(world.secret("orders-authority"), ca);
}

/// Members load new files one by one at arbitrary times. The operator keeps no state between calls, so its restarts
/// make no difference.
#[test]
fn ca_rotation_preserves_connectivity() {
    let mut world = World::new(&json!({}));
    world.settle();
    world.start_members(3);
    world.old_client = Some(world.secret("orders-client"));
    world.request_rotation(600);
    assert_eq!(world.progress(), Phase::Pending);
    let reasons = world.settle();
    assert_eq!(
        reasons,
        [
            "created a new CA",
            "added the new CA to the bundle",
            "updated the client certificate and CA bundle",
            "issued the member certificate from the new CA",
            "updated the client certificate and CA bundle",
            "removed the old CA from the bundle",
            "updated the client certificate and CA bundle",
            "deleted the old CA",
        ]
    );
    assert_eq!(world.progress(), Phase::Succeeded);
    let old = world.old_client.take().unwrap();
    world.handshake(&old, &world.secret("orders-members"), "orders").unwrap_err();
    // Further reconciliations do not rotate again.
    assert_eq!(world.settle(), [""; 0]);
    world.objects.operations[0].status = Some(progress_of(&world.objects.operations[0], &world.objects, world.now_s));
    assert_eq!(world.settle(), [""; 0]);
}

#[test]
fn an_outdated_copy_delays_a_rotation_by_half_an_hour() {
    let mut world = World::new(&json!({}));
    world.settle();
    world.start_members(3);
    world.outdated_copy = Some("Secret web/orders-user-web");
    let began_s = world.now_s;

    world.request_rotation(600);
    world.settle();
    assert_eq!(world.progress(), Phase::Succeeded);
    assert_eq!(world.now_s - began_s, 600 + 30 * 60);
}

/// The certificate's name determines the user's permissions.
#[test]
fn each_user_gets_its_own_certificate() {
    let mut world = World::new(&json!({}));
    world.settle();
    world.start_members(3);
    let spec = serde_json::from_value(json!({ "cluster": "orders" })).unwrap();
    world.objects.users = vec![ConclaveUser::new("billing", spec)];
    let greets = |world: &World| {
        let own = world.secret("orders-user-billing");
        let (_, pem) = x509_parser::pem::parse_x509_pem(&own.data.as_ref().unwrap()["tls.crt"].0).unwrap();
        assert_eq!(pem.parse_x509().unwrap().subject().to_string(), "CN=billing");
        world.handshake(&own, &world.secret("orders-members"), "orders").unwrap();
    };
    assert_eq!(world.settle().len(), 1);
    greets(&world);
    world.request_rotation(600);
    assert_eq!(world.settle().len(), 11, "it follows the same three steps as clients");
    greets(&world);
}

#[test]
fn only_a_first_certificate_with_unintended_full_access_is_withheld() {
    let user = |name| ConclaveUser::new(name, serde_json::from_value(json!({ "cluster": "orders" })).unwrap());
    for (auth, is_auth_on, is_issued) in [
        (Auth::Unmanaged, false, false),
        (Auth::Unmanaged, true, true),
        (Auth::Enabled, false, true),
        (Auth::Disabled, false, true),
    ] {
        let mut world = World::new(&json!({}));
        world.objects.users = vec![user("earlier")];
        world.settle();
        world.start_members(3);
        let first = world.secret("orders-user-earlier");

        world.objects.cluster.spec.auth = auth;
        world.is_auth_on = is_auth_on;
        world.objects.users.push(user("new"));
        world.settle();
        assert_eq!(world.objects.secret("orders-user-new").is_some(), is_issued, "{auth:?}");

        // The earlier certificate is renewed, and follows a rotation, which the withheld one does not hold up.
        world.now_s += 61 * DAY_S;
        world.settle();
        assert_ne!(world.secret("orders-user-earlier").data, first.data, "{auth:?}");
        world.request_rotation(600);
        world.settle();
        world.handshake(&world.secret("orders-user-earlier"), &world.secret("orders-members"), "orders").unwrap();
    }
}

#[test]
fn the_ca_lives_as_long_as_the_disks() {
    let mut world = World::new(&json!({}));
    world.objects.cluster.metadata.uid = Some("first".to_owned());
    world.objects.cluster.status.get_or_insert_default().cluster_id = Some("c1".to_owned());
    for (retention, is_owned) in [(Retention::Retain, false), (Retention::Delete, true), (Retention::Retain, false)] {
        world.objects.cluster.spec.storage.when_deleted = retention;
        world.settle();
        world.sync_ca_owner();
        assert_eq!(world.secret("orders-authority").metadata.owner_references.is_some(), is_owned);
    }

    let old_client = world.secret("orders-client");
    world.objects.secrets.retain(|secret| secret.metadata.owner_references.is_none());
    assert_eq!(world.settle().len(), 2, "a reinstall issues the two certificates again");
    world.handshake(&old_client, &world.secret("orders-members"), "orders").unwrap();
}

#[test]
fn a_ca_that_the_user_supplied_is_never_deleted_with_the_cluster() {
    let mut world = World::new(&json!({}));
    world.objects.cluster.metadata.uid = Some("first".to_owned());
    world.objects.cluster.status.get_or_insert_default().cluster_id = Some("c1".to_owned());
    world.settle();
    for secret in &mut world.objects.secrets {
        secret.metadata.labels.get_or_insert_default().remove("app.kubernetes.io/managed-by");
    }

    world.objects.cluster.spec.storage.when_deleted = Retention::Delete;
    world.sync_ca_owner();
    assert_eq!(world.secret("orders-authority").metadata.owner_references, None);
}

/// Deleting the Secret loses the CA key, which affects only the operator.
#[test]
fn a_lost_ca_is_replaced() {
    let mut world = World::new(&json!({}));
    world.settle();
    world.start_members(3);
    world.objects.secrets.retain(|secret| secret.metadata.name.as_deref() != Some("orders-authority"));
    world.is_known = false;
    assert_eq!(world.settle().len(), 7);
    world.is_known = true;
    world.check();
}

#[test]
fn a_ca_is_rotated_before_it_expires() {
    let mut world = World::new(&json!({}));
    world.settle();
    let old = credentials(&world.objects, world.now_s).unwrap().trusted;
    world.now_s += 7 * 365 * DAY_S;
    world.settle();
    assert_ne!(credentials(&world.objects, world.now_s).unwrap().trusted, old);
}

#[test]
fn user_provided_secrets_are_not_managed() {
    let mut theirs = World::new(&json!({}));
    theirs.settle();
    let named = json!({ "mode": "Secrets", "secrets": { "members": "orders-members", "client": "orders-client" } });
    let mut world = World::new(&named);
    let missing = world.next(None).err().unwrap().to_string();
    assert!(missing.contains("no Secret orders-client with the label conclave.dev/cluster=orders"), "{missing}");
    assert!(credentials(&world.objects, world.now_s).is_none());
    world.objects.secrets = vec![theirs.secret("orders-client")];
    assert!(matches!(world.next(None), Ok(Next::Idle(CertificateState::Valid { .. }))));
    assert!(credentials(&world.objects, world.now_s).is_some());
    world.request_rotation(0);
    assert_eq!(world.progress(), Phase::Rejected);
}

#[test]
fn the_cluster_domain_is_read_from_resolv_conf() {
    let pod = "nameserver 10.96.0.10\nsearch shop.svc.lab.example svc.lab.example lab.example\noptions ndots:5\n";
    assert_eq!(domain(pod), "lab.example");
    assert_eq!(domain("search svc.lab.example.\n"), "lab.example");
    assert_eq!(domain("nameserver 192.168.1.1\nsearch home\n"), "cluster.local");
}
