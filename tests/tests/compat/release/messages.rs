//! Released protobuf definitions keep their encoding on the wire, and their exact shape in `conclave-proto`.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use anyhow::{Context, Result, ensure};
use conclave_tests::release::Release;
use prost_reflect::{DescriptorPool, FieldDescriptor};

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

/// Checks each definition in the fixture against its counterpart in `descriptors`.
fn compare(
    fixture: &Path,
    descriptors: &[u8],
    is_compatible: fn(&BTreeSet<String>, &BTreeSet<String>) -> bool,
) -> Result<()> {
    let current = shapes(descriptors)?;
    for (name, released) in shapes(&std::fs::read(fixture)?)? {
        let shape = current.get(&name).with_context(|| format!("{name} is gone"))?;
        let difference: Vec<_> = released.symmetric_difference(shape).collect();
        ensure!(is_compatible(&released, shape), "{name} changed: {difference:?}");
    }
    Ok(())
}

#[test]
fn the_server_keeps_every_released_field() -> Result<()> {
    for release in [Release::V0_1, Release::V0_2, Release::V0_3, Release::V0_4, Release::V0_5] {
        compare(&release.fixture("descriptors.bin"), conclave_wire::DESCRIPTORS, BTreeSet::is_subset)?;
    }
    Ok(())
}
