use std::{cell::Cell, sync::Arc};

use bytes::Bytes;
use conclave_registry::{Catalog, Service};
use conclave_state::memory::{Budget, Pool};
use conclave_wire::conclave::v1::ServiceInstance;

use crate::{
    IdScope, Options,
    cache::ReplyCache,
    caller::Caller,
    fuzzing,
    listing::{Criteria, ServiceView},
    params::Params,
    registration::agent_service,
    route,
    shared_replies::SharedReplies,
};

const FULL: &str = r#"{"Name":"web","ID":"a","Port":80,"Tags":["x"],"Meta":{"Some_Key":""},"Weights":{"Passing":3},
    "Check":{"TTL":"1m30s"},"Checks":[{"GRPC":"localhost:81/x","GRPCUseTLS":true,"Interval":"5s"}]}"#;

fn caller(source: &str, id_scope: IdScope) -> Caller {
    let options =
        Options { datacenter: "dc1".into(), id_scope, advertised_host: Some("member.example".into()), dns_port: None };
    Caller::new(source.parse().ok(), &options)
}

fn remote() -> Caller {
    caller("192.0.2.1", IdScope::Address)
}

#[test]
fn a_registration_gets_consuls_defaults() {
    let instance = ServiceInstance::from(&agent_service(FULL.as_bytes(), &remote()).unwrap());
    assert_eq!((&*instance.node, &*instance.host), ("192.0.2.1", "192.0.2.1"));
    assert_eq!((instance.weight, instance.warning_weight), (Some(3), Some(0)));
    let [ttl, grpc] = &instance.checks[..] else { panic!("{instance:?}") };
    assert_eq!((&*ttl.id, ttl.ttl_ms, ttl.deregister_after_ms), ("service:a:1", 90_000, Some(0)));
    assert_eq!((&*grpc.id, &*grpc.grpc, grpc.timeout_ms), ("service:a:2", "192.0.2.1:81/x", 10_000));
}

#[test]
fn a_removal_time_is_at_least_a_minute() {
    let stored = ["0s", "5s", "2m"].map(|time| {
        let body = format!(r#"{{"Name":"a","Check":{{"TTL":"20s","DeregisterCriticalServiceAfter":"{time}"}}}}"#);
        agent_service(body.as_bytes(), &remote()).unwrap().checks[0].deregister_after_ms
    });
    assert_eq!(stored, [0, 60_000, 120_000]);
}

#[test]
fn spelling_nulls_and_line_ends_do_not_change_a_registration() {
    let variant = FULL
        .replace("GRPCUseTLS", "grpc_use_tls")
        .replace("\"Name\"", r#""Address":null,"Kind":"","Proxy":{"Expose":{}},"Namespace":"default","name""#)
        .replace("\"5s\"}", "5000000000},{},null")
        .replace('\n', "\r\n");
    let parse = |body: &str| agent_service(body.as_bytes(), &remote()).unwrap();
    assert_eq!(parse(&variant), parse(FULL));
}

#[test]
fn values_that_consul_tolerates_are_corrected() {
    let parse =
        |fields: &str| agent_service(format!(r#"{{"Name":"@team/a",{fields}}}"#).as_bytes(), &remote()).unwrap();
    for (given, meant) in [
        (r#""Check":{"TCP":"a:1","Interval":10,"Timeout":"-1s"}"#, r#""Check":{"TCP":"a:1","Interval":"1s"}"#),
        (r#""Check":{"TCP":"a:1","GRPC":"a:2","Shell":"sh"}"#, r#""Check":{"TCP":"a:1"}"#),
        (r#""Check":{"TTL":"87600h"}"#, r#""Check":{"TTL":"8760h"}"#),
        (r#""Check":{"HTTP":"http://a/<é>","Header":{"A":null}}"#, r#""Check":{"HTTP":"http://a/<é>"}"#),
        (r#""Checks":[{"ID":"c","TTL":"1s"},{"ID":"c","TTL":"2s"}]"#, r#""Check":{"ID":"c","TTL":"2s"}"#),
        (r#""Check":{"TTL":"0s"},"Kind":"typical""#, r#""Check":null"#),
        (r#""Tags":["a\nb",null],"Meta":{"k":null}"#, r#""Tags":["a\nb",""],"Meta":{"k":""}"#),
    ] {
        assert_eq!(parse(given), parse(meant), "{given}");
    }
}

#[test]
fn an_address_gives_a_host_and_keeps_its_text() {
    for (given, host, text) in [
        ("192.0.2.9 ", "192.0.2.9", ""),
        (" db.example:80\n", "db.example", "db.example:80"),
        (" ", "192.0.2.1", ""),
        ("0.0.0.0:9100", "192.0.2.1", "0.0.0.0:9100"),
        (":8080", "192.0.2.1", ":8080"),
        ("http://[::]:80/a", "192.0.2.1", "http://[::]:80/a"),
        ("fe80::1%eth0", "fe80::1", "fe80::1%eth0"),
        ("[fe80::1%eth0]:80", "fe80::1", "[fe80::1%eth0]:80"),
    ] {
        let body = serde_json::json!({ "Name": "a", "Address": given }).to_string();
        let instance = agent_service(body.as_bytes(), &remote()).unwrap();
        assert_eq!((&*instance.host.to_string(), &*instance.consul.unwrap().address), (host, text), "{given:?}");
    }
}

#[test]
fn a_script_check_gets_consuls_refusal() {
    let error = agent_service(br#"{"Name":"a","Check":{"Args":["true"]}}"#, &remote()).unwrap_err();
    assert!(error.status == 500 && error.text.starts_with("Scripts are disabled"), "{error:?}");
}

#[test]
fn an_invalid_registration_names_the_field() {
    for (fields, cause) in [
        (r#""Port":65536"#, "Port"),
        (r#""Address":"0.0.0.0""#, r#"Invalid service address "0.0.0.0""#),
        (r#""Address":"[::]""#, r#"Invalid service address "[::]""#),
        (r#""Address":"192.0.2.8 192.0.2.9 ""#, r#"Invalid service address "192.0.2.8 192.0.2.9""#),
        (r#""Tags":"a""#, "Tags"),
        (r#""name":"b""#, "more than once"),
        (r#""Weights":{"Passing":0}"#, "Passing"),
        (r#""Connect":{"SidecarService":{}}"#, "Connect"),
        (r#""Check":{"TTL":"10"}"#, "TTL"),
        (r#""Check":{"TTL":"-1s"}"#, "TTL"),
        (r#""Check":{"TTL":"1s","Status":"ok"}"#, "Status"),
        (r#""Check":{"UDP":"a:1","Interval":"1s"}"#, "UDP"),
        (r#""Check":{"AliasService":"b","TTL":"1s"}"#, "Alias"),
        (r#""Check":{"AliasNode":"b","TCP":"a:1"}"#, "Alias"),
        (r#""Check":{"H2PING":"a"}"#, "HOST:PORT"),
        ("", "not a JSON object"),
    ] {
        let error = agent_service(format!(r#"{{"Name":"a",{fields}}}"#).as_bytes(), &remote()).unwrap_err();
        assert!(error.status == 400 && error.text.contains(cause), "{fields}: {error:?}");
    }
}

#[test]
fn too_many_checks_are_rejected_before_they_are_built() {
    let parse = |count: usize| {
        let checks = vec![r#"{"TTL":"1s"}"#; count].join(",");
        agent_service(format!(r#"{{"Name":"a","Checks":[{checks}]}}"#).as_bytes(), &remote())
    };
    assert_eq!(parse(64).unwrap().checks.len(), 64);
    assert!(parse(65).unwrap_err().text.contains("at most 64 checks"));
}

#[test]
fn a_service_cannot_take_the_name_of_the_nodes() {
    assert!(agent_service(br#"{"Name":"_x"}"#, &remote()).is_ok());
    assert!(agent_service(br#"{"Name":"_nodes"}"#, &remote()).unwrap_err().text.contains("reserved"));
}

#[test]
fn corrupt_registrations_do_not_panic() {
    let valid = FULL.as_bytes();
    for position in 0..valid.len() {
        for replacement in ["", "0", "-", "\"", ":", "/", "é", "99999999999999999999"] {
            fuzzing::request(&[&valid[..position], replacement.as_bytes(), &valid[position + 1..]].concat());
        }
    }
}

#[test]
fn localhost_in_a_check_means_the_callers_machine() {
    for (caller, target, expected) in [
        (remote(), "http://LocalHost/a:b", "http://192.0.2.1/a:b"),
        (remote(), "https://[::1]?q", "https://192.0.2.1?q"),
        (remote(), ":80", "192.0.2.1:80"),
        (remote(), "http://localhost.example:80", "http://localhost.example:80"),
        (remote(), "", ""),
        (remote(), "http://a:b@localhost:1/@", "http://a:b@192.0.2.1:1/@"),
        (caller("2001:db8::1", IdScope::Address), "127.0.0.1:80", "[2001:db8::1]:80"),
        (caller("::1", IdScope::Address), "localhost:80", "member.example:80"),
        (caller("192.0.2.1", IdScope::Cluster), "localhost:80", "instance.example:80"),
    ] {
        let mut target = target.to_owned();
        caller.resolve_localhost(&mut target, "instance.example");
        assert_eq!(target, expected);
    }
}

#[test]
fn parameters_are_parsed_or_rejected_by_name() {
    let params = Params::parse("passing&tag=a+b&tag=c%2C&wait=1h&index=7&dc=DC1&filter=&near=_agent", "dc1").unwrap();
    assert_eq!((params.criteria.passing, params.wait.as_secs(), params.index), (true, 600, 7));
    assert_eq!(params.criteria.tags, ["a b", "c,"]);
    for query in ["index=-1", "wait=5", "passing=yes", "max_stale=a", "dc=dc2", "ns=team", "consistent=&stale"] {
        let error = Params::parse(query, "dc1").err().unwrap();
        assert!(error.text.contains(query.split('=').next().unwrap()), "{query}: {error:?}");
    }
}

#[test]
fn every_route_is_reachable_and_documented() {
    let manual = concat!(
        include_str!("../../../docs/discovery/consul.md"),
        include_str!("../../../docs/discovery/consul-keys.md")
    );
    for (pattern, expected) in route::ROUTES {
        let (encoded, argument) = if pattern.ends_with('/') { ("a%20b/c+", "a b/c+") } else { ("", "") };
        let path = format!("/v1/{pattern}{encoded}");
        let found = route::find(&expected.method(), &path).unwrap();
        assert_eq!((found.route, &*found.argument), (*expected, argument));
        assert!(manual.contains(&format!("`{pattern}")), "{pattern} is not documented");
    }
}

fn snapshot(body: &str) -> Arc<Service> {
    let instance = agent_service(body.as_bytes(), &remote()).unwrap();
    Catalog::from_instances(1, [instance]).service("web").unwrap()
}

#[test]
fn watchers_share_one_reply_and_one_charge_until_the_service_changes() {
    let memory = Budget::unlimited();
    let (cache, service) = (ReplyCache::new(memory.clone()), snapshot(FULL));
    let get = |service: &Arc<Service>| cache.get(service, ServiceView::Health, &Criteria::default(), "dc1").unwrap();
    let replies = [get(&service), get(&service)];
    assert_eq!((replies[0].as_ptr(), memory.used()), (replies[1].as_ptr(), replies[0].len()));
    assert_ne!(get(&snapshot(r#"{"Name":"web"}"#)), replies[0]);
    drop(replies);
    assert_eq!(memory.used(), 0);
}

#[tokio::test]
async fn a_reply_is_encoded_once_while_any_query_needs_it() {
    let replies = SharedReplies::default();
    let encodings = Cell::new(0);
    let encode = || async {
        encodings.set(encodings.get() + 1);
        tokio::task::yield_now().await;
        Ok(Bytes::from("reply"))
    };

    let being_sent = tokio::join!(replies.get("a", encode), replies.get("a", encode));
    assert_eq!(replies.get("a", encode).await.unwrap(), "reply");
    assert_eq!(encodings.get(), 1);
    replies.get("b", encode).await.unwrap();
    assert_eq!(encodings.get(), 2);

    drop(being_sent);
    replies.get("a", encode).await.unwrap();
    assert_eq!(encodings.get(), 3);
}

#[test]
fn a_reply_beyond_the_memory_budget_is_an_error_and_is_not_cached() {
    let memory = Budget::new(1 << 20, 1 << 20, 1 << 16);
    let (cache, service) = (ReplyCache::new(memory.clone()), snapshot(FULL));
    let get = || cache.get(&service, ServiceView::Health, &Criteria::default(), "dc1");
    let held = memory.force(Pool::Replies, 1 << 16);
    assert!(conclave_api::Status::from(get().unwrap_err()).text.contains("--max-reply-bytes"));
    drop(held);
    assert!(get().unwrap().ends_with(b"}]"));
}

#[test]
fn the_cache_drops_replies_about_services_that_are_gone() {
    let cache = ReplyCache::new(Budget::unlimited());
    let get = |service: &Arc<Service>| cache.get(service, ServiceView::Health, &Criteria::default(), "dc1").unwrap();
    let lasting = snapshot(FULL);
    let reply = get(&lasting);

    for number in 0..1_000 {
        let name = format!("job-{number}");
        let instance = agent_service(format!(r#"{{"Name":"{name}"}}"#).as_bytes(), &remote()).unwrap();
        get(&Catalog::from_instances(1, [instance]).service(&name).unwrap());
    }
    assert!(cache.entry_count() < 100);
    assert_eq!(get(&lasting).as_ptr(), reply.as_ptr());
}
