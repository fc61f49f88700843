//! The Python and Node.js packages' copies of etcd's messages match the files in `proto/proto`.

use anyhow::{Context, Result, ensure};
use prost_reflect::{DescriptorPool, Kind, MessageDescriptor};

use super::read_code;

/// Returns the name of a type without its package.
fn type_name(kind: &Kind) -> String {
    match kind {
        Kind::Message(message) => message.name().to_owned(),
        Kind::Enum(enumeration) => enumeration.name().to_owned(),
        scalar => format!("{scalar:?}"),
    }
}

/// Checks a declaration such as `repeated bytes keys = 5`.
fn check_field(declaration: &str, message: &MessageDescriptor) -> Result<()> {
    let words: Vec<_> = declaration.trim_start_matches("repeated ").split(' ').collect();
    let [declared_type, name, "=", number] = words[..] else { anyhow::bail!("expected TYPE NAME = NUMBER") };
    let field = message.get_field(number.parse()?).context("etcd's message has no field with this number")?;

    // The copy shortens names, and declares enums as integers, which have the same encoding.
    let expected_type = match field.kind() {
        Kind::Enum(_) => "int32".to_owned(),
        other => type_name(&other),
    };
    ensure!(field.name().to_lowercase().contains(&name.to_lowercase()), "etcd calls it {}", field.name());
    ensure!(declared_type.trim_start_matches("conclave.v1.") == expected_type, "etcd's type is {expected_type}");
    ensure!(declaration.starts_with("repeated ") == field.is_list(), "only one of the two is repeated");
    Ok(())
}

fn check_messages(path: &str) -> Result<()> {
    let pool = DescriptorPool::decode(conclave_wire::DESCRIPTORS)?;
    let source = read_code(path)?;

    let mut compared = 0;
    for definition in source.split("\nmessage ").skip(1) {
        let (name, body) = definition.split_once(" {").context("a message has no body")?;
        let package = if name == "KeyValue" { "mvccpb" } else { "etcdserverpb" };
        let original = format!("{package}.{}", name.replace("AnyResponse", "RangeResponse"));
        let message = pool.get_message_by_name(&original).with_context(|| format!("there is no {original}"))?;
        for declaration in body.lines().filter_map(|line| line.strip_suffix(';')) {
            check_field(declaration, &message).with_context(|| format!("`{declaration}` of {name} in {path}"))?;
            compared += 1;
        }
    }

    ensure!(compared > 20, "only {compared} fields were found in {path}");
    Ok(())
}

#[test]
fn the_python_package_repeats_etcds_fields() -> Result<()> {
    check_messages("clients/python/conclave/_etcd.proto")
}

#[test]
fn the_node_package_repeats_etcds_fields() -> Result<()> {
    check_messages("clients/node/src/etcd.proto")
}
