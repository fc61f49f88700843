//! The previous release's protobuf definitions keep their encoding on the wire.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use conclave_tests::release::Release;
use prost_reflect::{DescriptorPool, FieldDescriptor};

/// The definitions and fields that were removed on purpose.
const REMOVED: [&str; 1] = ["conclave.peer.v1.JoinAnswer.State: STATE_INITIAL = 4"];

/// The fields of each message, the values of each enum and the signature of each method, by full name.
type Shapes = BTreeMap<String, BTreeSet<String>>;

fn shapes(descriptors: &[u8]) -> Result<Shapes> {
    let pool = DescriptorPool::decode(descriptors)?;
    let mut shapes = Shapes::new();
    for message in pool.all_messages() {
        shapes.insert(message.full_name().to_owned(), message.fields().map(describe_field).collect());
    }
    for enumeration in pool.all_enums() {
        let values = enumeration.values().map(|value| format!("{} = {}", value.name(), value.number()));
        shapes.insert(enumeration.full_name().to_owned(), values.collect());
    }
    for service in pool.services() {
        for method in service.methods() {
            let streams = [method.is_client_streaming(), method.is_server_streaming()];
            let signature = format!("{} {} {streams:?}", method.input().full_name(), method.output().full_name());
            shapes.insert(method.full_name().to_owned(), [signature].into());
        }
    }
    Ok(shapes)
}

fn describe_field(field: FieldDescriptor) -> String {
    let oneof = field.containing_oneof().map(|oneof| oneof.name().to_owned());
    format!("{:?} {:?} {} = {} in {oneof:?}", field.cardinality(), field.kind(), field.name(), field.number())
}

#[test]
fn the_server_keeps_every_released_field() -> Result<()> {
    let released = shapes(&std::fs::read(Release::LATEST.fixture("descriptors.bin"))?)?;
    let current = shapes(conclave_wire::DESCRIPTORS)?;

    let mut missing = Vec::new();
    for (name, parts) in &released {
        match current.get(name) {
            None => missing.push(name.clone()),
            Some(shape) => missing.extend(parts.difference(shape).map(|part| format!("{name}: {part}"))),
        }
    }
    assert_eq!(missing, REMOVED);
    Ok(())
}
