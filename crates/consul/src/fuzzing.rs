//! The fuzz target for paths, query strings and request bodies.

use conclave_registry::Instance;
use http::Method;

use crate::{
    IdScope, Options,
    caller::Caller,
    catalog_entry::{Deregistration, Registration},
    json::HealthEntry,
    params::Params,
    registration, route,
};

/// Passes the input to every parser. Errors must explain themselves, and an accepted instance must be listed as it was sent.
pub fn request(input: &[u8]) {
    let options =
        Options { datacenter: "dc1".to_owned(), id_scope: IdScope::Address, advertised_host: None, dns_port: None };
    let (caller, text) = (Caller::new(Some([192, 0, 2, 1].into()), &options), String::from_utf8_lossy(input));
    caller.resolve_localhost(&mut text.to_string(), "");
    let round_trip = |instance: Instance| {
        let listed = serde_json::to_value(HealthEntry::of(&instance, "dc1")).expect("an instance can be encoded");
        assert_eq!(listed["Service"]["ID"], *instance.id);
        assert_eq!(listed["Service"]["Tags"], serde_json::json!(instance.tags));
    };
    let errors = [
        route::find(&Method::GET, &text).err(),
        route::find(&Method::PUT, &text).err(),
        crate::kv::routes::KeyRequest::new("key".to_owned(), &text).into_put(bytes::Bytes::new()).err(),
        crate::kv::txn::parse(input).err(),
        crate::session::settings::parse(input, "node").err(),
        Params::parse(&text, "dc1").err(),
        registration::agent_service(input, &caller).map(round_trip).err(),
        Registration::parse(input, "dc1")
            .and_then(|mut request| request.take_instance(None))
            .map(|instance| instance.into_iter().for_each(round_trip))
            .err(),
        Deregistration::parse(input, "dc1").err(),
        registration::agent_check(input).err(),
        registration::check_update(input).err(),
    ];
    assert!(errors.iter().flatten().all(|error| !error.status.is_success() && !error.text.is_empty()));
}
