//! Requests, keys and stored values.

use super::{instance, pb, request, tcp, ttl};
use crate::{Check, Instance, InstanceKey, fuzzing::check_stored_forms, record, store};

#[test]
fn the_stored_registration_is_stable() {
    let json = concat!(
        r#"{"v1":{"id":"a","host":"10.0.0.7","port":80,"weight":1,"warning_weight":1,"checks":["#,
        r#"{"id":"ttl","kind":{"ttl":{"ms":1000}},"deregister_after_ms":259200000,"status":"critical"},"#,
        r#"{"id":"tcp","kind":{"probe":{"probe":{"tcp":{"address":"a:1"}},"interval_ms":10000,"timeout_ms":2000,"#,
        r#""success_before_passing":1,"failures_before_warning":1,"failures_before_critical":1}},"#,
        r#""deregister_after_ms":259200000,"status":"critical"}]}}"#
    );
    assert_eq!(store::encode(&instance([ttl(), tcp("a:1")])), json);
}

#[test]
fn alias_and_h2ping_checks_keep_their_stored_forms() {
    let given = pb::InstanceCheck::default();
    for check in [Check::alias(&given, "node", "db"), Check::h2ping(&given, "a:1", None)] {
        let checked = Instance { checks: [check.unwrap()].into(), ..instance([]) };
        check_stored_forms(&checked.key(), &checked);
    }
}

#[test]
fn any_id_has_its_own_keys() {
    let suffixes = [("a@b", ""), ("a", "b"), ("a%40b", ""), ("ä/ b", "::1")].map(|(id, node)| {
        let given = request(id, id, [pb::InstanceCheck { id: id.into(), ..ttl() }]);
        let instance = Instance::try_from(pb::ServiceInstance { node: node.into(), ..given }).unwrap();
        check_stored_forms(&instance.key(), &instance);
        instance.suffix.into_string()
    });
    assert_eq!(suffixes, ["a%40b", "a@b", "a%2540b", "%C3%A4%2F b@::1"]);
}

#[test]
fn only_endpoint_records_become_instances() {
    for (key, value, expected) in [
        ("web/a", r#"{"Op":0,"Addr":"a:1","Metadata":null}"#, Some(("a:1", 1))),
        ("web/a", "{\r\n\"Addr\": \"[::1]:1\"}\r\n", Some(("[::1]:1", 1))),
        ("web/a", r#"{"Addr":"a:1","Metadata":{"weight":3,"labels":null}}"#, Some(("a:1", 3))),
        ("web/a", r#"{"Addr":"a:1","Metadata":{"healthy":false}}"#, Some(("a:1", 0))),
        ("web/a", r#"{"Op":0,"Addr":"a:1","Metadata":{"weight":"heavy"},"New":1}"#, Some(("a:1", 1))),
        ("web/https://a", r#"{"Addr":"https://a"}"#, Some(("a:443", 1))),
        ("web/nested/a", r#"{"Addr":"a:1"}"#, None),
        ("web/a", r#"{"Op":1,"Addr":"a:1"}"#, None),
        ("web/a", r#"{"Addr":"a:1","Password":"x"}"#, None),
        ("web/a", r#"{"Addr":"Berlin"}"#, None),
        ("web/a", r#"{"Addr":"unix:///run/a"}"#, None),
        ("web/a", r#"{"Addr":"a:1""#, None),
    ] {
        let found = record::decode(&InstanceKey::from_endpoint(key.as_bytes()).unwrap(), value.as_bytes());
        let found = found.map(|instance| (instance.address(), instance.effective_weight()));
        assert_eq!(found, expected.map(|(address, weight)| (address.to_owned(), weight)), "{value}");
    }
}

#[test]
fn invalid_registrations_name_the_cause() {
    let with = |check| request("web", "a", [check]);
    let at = |host: &str, port| pb::ServiceInstance { host: host.into(), port, ..with(ttl()) };
    let http = |url: &str| pb::InstanceCheck { http: url.into(), ..Default::default() };
    let header = |name: &str, value: &str| {
        with(pb::InstanceCheck { headers: [(name.into(), value.into())].into(), ..http("http://a") })
    };
    for (given, reason) in [
        (request("*", "a", []), "service name"),
        (request("web", "a\n", []), "control character"),
        (request("web", "a", [ttl(), ttl()]), "two checks"),
        (at("a:80", 80), "without a port"),
        (at("10.0.0.256", 80), "IP address"),
        (at("0.0.0.0", 80), "cannot connect"),
        (at("a", 65_536), "65535"),
        (with(pb::InstanceCheck::default()), "needs a TTL"),
        (with(pb::InstanceCheck { ttl_ms: 1_000, ..tcp("a:1") }), "only one"),
        (with(pb::InstanceCheck { ttl_ms: u64::MAX, ..ttl() }), "TTL must be"),
        (with(pb::InstanceCheck { interval_ms: 1, ..tcp("a:1") }), "interval must be"),
        (with(tcp("a")), "HOST:PORT"),
        (with(http("ftp://a")), "not a URL"),
        (with(http("http://a:99999")), "not a URL"),
        (header("x", "a\r\nb: c"), "header"),
        (header("Content-Length", "5"), "header"),
    ] {
        let error = Instance::try_from(given).unwrap_err().to_string();
        assert!(error.contains(reason), "{error} lacks {reason}");
    }
    let listed = pb::ServiceInstance::from(&Instance::try_from(header("Authorization", "secret")).unwrap());
    assert!(listed.checks[0].headers.is_empty());
    let listed = pb::ServiceInstance::from(&Instance::try_from(with(http("http://user:secret@a/b"))).unwrap());
    assert_eq!(listed.checks[0].http, "http://a/b");
}
