//! The fuzz target for registry requests, keys and stored values.

use conclave_wire::conclave::v1 as pb;
use prost::Message as _;

use crate::{Instance, InstanceKey, RecordFormat, Write, record, store};

/// Reads the input in each format. An accepted instance must survive every form in which it is stored.
pub fn registry(input: &[u8]) {
    let key = InstanceKey::new("web", "a", "");
    let of_frameworks = RecordFormat::ALL.into_iter().filter_map(|format| format.decode(&key, input).ok());
    for instance in of_frameworks.chain(record::decode(&key, input)).chain(store::decode(&key, input).ok()) {
        assert_eq!(pb::ServiceInstance::from(&instance).checks.len(), instance.checks.len());
    }
    if let Some(key) = InstanceKey::from_internal(input) {
        assert_eq!(InstanceKey::from_internal(&key.registration()), Some(key));
    }
    if let Ok(request) = pb::RegisterRequest::decode(input)
        && let Ok(Write { key, change }) = Write::try_from(request)
        && let Ok(Some(instance)) = change.apply(&key, None)
    {
        assert_eq!(change.apply(&key, Some(&instance)), Ok(Some(instance.clone())), "registering is idempotent");
        check_stored_forms(&key, &instance);
    }
}

pub(crate) fn check_stored_forms(key: &InstanceKey, instance: &Instance) {
    assert_eq!(store::decode(key, &store::encode(instance)).ok().as_ref(), Some(instance));
    let record = record::decode(key, &record::encode(instance)).expect("the registry reads its own records");
    assert_eq!((&record.host, record.port, &record.meta), (&instance.host, instance.port, &instance.meta));
    for stored in instance.checks.iter().map(|check| key.heartbeat(&check.id)).chain([key.registration()]) {
        assert_eq!(InstanceKey::from_internal(&stored).as_ref(), Some(key));
    }
}
