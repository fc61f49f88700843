//! Handwritten protobuf messages match the current files in `proto/proto`.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use prost_reflect::{DescriptorPool, FieldDescriptor, Kind, MessageDescriptor};

use super::{between, read_code};

const LOCK_STREAM: &str = "proto/src/lock_stream.rs";
const PYTHON_MESSAGES: &str = "clients/python/conclave/_etcd.proto";

/// Returns the name of a type without its package.
fn type_name(kind: &Kind) -> String {
    match kind {
        Kind::Message(message) => message.name().to_owned(),
        Kind::Enum(enumeration) => enumeration.name().to_owned(),
        scalar => format!("{scalar:?}"),
    }
}

/// Returns the attribute and the start of the declaration that prost needs for a field, or for its whole `oneof`.
fn prost_declaration(field: &FieldDescriptor) -> String {
    let is_optional = field.field_descriptor_proto().proto3_optional();
    if let Some(oneof) = field.containing_oneof().filter(|_| !is_optional) {
        let tags: Vec<_> = oneof.fields().map(|variant| variant.number().to_string()).collect();
        return format!("tags = \"{}\")]\npub {}:", tags.join(", "), oneof.name());
    }

    let encoding = match field.kind() {
        Kind::Message(_) => "message".to_owned(),
        Kind::Enum(enumeration) => format!("enumeration = \"{}\"", enumeration.name()),
        Kind::Bytes => "bytes = \"bytes\"".to_owned(),
        scalar => type_name(&scalar),
    };
    let (label, rust_type) = match field.kind() {
        Kind::Message(message) if field.is_list() => (", repeated", format!(" Vec<{}>", message.name())),
        Kind::Message(message) => (", optional", format!(" Option<{}>", message.name())),
        _ if field.is_list() => (", repeated", String::new()),
        _ if is_optional => (", optional", String::new()),
        _ => ("", String::new()),
    };
    format!("#[prost({encoding}{label}, tag = \"{}\")]\npub {}:{rust_type}", field.number(), field.name())
}

fn check_struct(fields: &str, message: &MessageDescriptor, frozen: Option<&MessageDescriptor>) -> Result<()> {
    let expected: BTreeSet<_> = message.fields().map(|field| prost_declaration(&field)).collect();
    for declaration in &expected {
        ensure!(fields.contains(declaration), "a field is missing or differs:\n{declaration}");
    }
    ensure!(fields.matches("#[prost(").count() == expected.len(), "the struct has a field that the message lacks");

    // The struct takes the enum of a `oneof` from the frozen message.
    for oneof in message.oneofs().filter(|oneof| oneof.fields().len() > 1) {
        for variant in oneof.fields() {
            let released = frozen.and_then(|frozen| frozen.get_field(variant.number()));
            let is_same = released.is_some_and(|old| old.field_descriptor_proto() == variant.field_descriptor_proto());
            ensure!(is_same, "the frozen enum lacks the variant {}", variant.name());
        }
    }
    Ok(())
}

/// `proto/frozen` hides the current `lock_session.proto`, so an edit to that file changes no Rust type.
#[test]
fn the_rust_types_of_conclave_v1_match_the_current_messages() -> Result<()> {
    let current = DescriptorPool::decode(conclave_wire::DESCRIPTORS)?;
    let published = DescriptorPool::decode(conclave_proto::DESCRIPTORS)?;
    let source = read_code(LOCK_STREAM)?;

    let mut compared = 0;
    for message in current.all_messages().filter(|message| message.package_name() == "conclave.v1") {
        let name = message.name();
        let frozen = published.get_message_by_name(message.full_name());
        if let Ok(fields) = between(&source, &format!("pub struct {name} {{"), "\n}") {
            check_struct(fields, &message, frozen.as_ref()).with_context(|| format!("{name} in {LOCK_STREAM}"))?;
            compared += 1;
        } else {
            let is_same = frozen.is_some_and(|frozen| frozen.descriptor_proto() == message.descriptor_proto());
            ensure!(is_same, "{name} differs from proto/frozen, so it needs a struct in {LOCK_STREAM}");
        }
    }

    ensure!(compared > 0 && compared == source.matches("pub struct ").count(), "a struct has no message");
    Ok(())
}

/// Checks a declaration such as `repeated bytes keys = 5`.
fn check_python_field(declaration: &str, message: &MessageDescriptor) -> Result<()> {
    let words: Vec<_> = declaration.trim_start_matches("repeated ").split(' ').collect();
    let [declared_type, name, "=", number] = words[..] else { anyhow::bail!("expected TYPE NAME = NUMBER") };
    let field = message.get_field(number.parse()?).context("etcd's message has no field with this number")?;

    // The copy shortens names, and declares enums as integers, which have the same encoding.
    let expected_type = match field.kind() {
        Kind::Enum(_) => "int32".to_owned(),
        other => type_name(&other),
    };
    ensure!(field.name().to_lowercase().contains(name), "etcd calls it {}", field.name());
    ensure!(declared_type.trim_start_matches("conclave.v1.") == expected_type, "etcd's type is {expected_type}");
    ensure!(declaration.starts_with("repeated ") == field.is_list(), "only one of the two is repeated");
    Ok(())
}

#[test]
fn the_python_package_repeats_etcds_fields() -> Result<()> {
    let pool = DescriptorPool::decode(conclave_wire::DESCRIPTORS)?;
    let source = read_code(PYTHON_MESSAGES)?;

    let mut compared = 0;
    for definition in source.split("\nmessage ").skip(1) {
        let (name, body) = definition.split_once(" {").context("a message has no body")?;
        let original = format!("etcdserverpb.{}", name.replace("AnyResponse", "RangeResponse"));
        let message = pool.get_message_by_name(&original).with_context(|| format!("there is no {original}"))?;
        for declaration in body.lines().filter_map(|line| line.strip_suffix(';')) {
            check_python_field(declaration, &message)
                .with_context(|| format!("`{declaration}` of {name} in {PYTHON_MESSAGES}"))?;
            compared += 1;
        }
    }

    ensure!(compared > 20, "only {compared} fields were found in {PYTHON_MESSAGES}");
    Ok(())
}
