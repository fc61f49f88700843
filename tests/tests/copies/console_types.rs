//! The console's TypeScript declarations match the JSON of the responses. They may omit fields that no page reads.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use conclave_server::console::methods::{READS, WRITES};
use prost_reflect::{DescriptorPool, EnumDescriptor, FieldDescriptor, Kind, MessageDescriptor};

use super::{between, read, read_code};

const DECLARATIONS: &str = "console/src/types.d.ts";

/// Splits the inside of an object type into the name and the type of each member.
fn members(object: &str) -> Vec<(&str, &str)> {
    let mut depth = 0;
    let ends_member = move |character: char| {
        depth += i32::from(character == '{') - i32::from(character == '}');
        character == ';' && depth == 0
    };
    let pairs = object.split(ends_member).filter_map(|member| member.split_once(':'));
    pairs.map(|(name, declared)| (name.trim().trim_end_matches('?'), declared.trim())).collect()
}

struct Declarations {
    source: String,
}

impl Declarations {
    /// Returns the members of an object type, or of the interface with this name.
    fn members_of<'a>(&'a self, declared: &'a str) -> Result<Vec<(&'a str, &'a str)>> {
        let inside = match declared.strip_prefix('{').and_then(|rest| rest.strip_suffix('}')) {
            Some(inside) => inside,
            None => between(&self.source, &format!("interface {declared} {{"), "\n}\n")?,
        };
        let found = members(inside);
        ensure!(!found.is_empty(), "{declared} has no members");
        Ok(found)
    }

    fn check_message(&self, declared: &str, message: &MessageDescriptor) -> Result<()> {
        for (name, member_type) in self.members_of(declared)? {
            let field = message.get_field_by_name(name);
            let field = field.with_context(|| format!("{} has no field {name}", message.full_name()))?;
            self.check_field(member_type, &field).with_context(|| format!("{name}: {member_type}"))?;
        }
        Ok(())
    }

    fn check_field(&self, declared: &str, field: &FieldDescriptor) -> Result<()> {
        match field.kind() {
            Kind::Message(entry) if field.is_map() => {
                self.check_value(between(declared, "Record<string, ", ">")?, &entry.map_entry_value_field().kind())
            }
            kind if field.is_list() => {
                self.check_value(declared.strip_suffix("[]").context("the field is repeated")?, &kind)
            }
            kind => self.check_value(declared, &kind),
        }
    }

    fn check_value(&self, declared: &str, kind: &Kind) -> Result<()> {
        let expected = match kind {
            Kind::Message(message) => return self.check_message(declared, message),
            Kind::Enum(enumeration) if declared != "string" => return self.check_enum(declared, enumeration),
            Kind::Enum(_) | Kind::String => "string",
            Kind::Bytes => "Base64",
            Kind::Bool => "boolean",
            Kind::Int64 | Kind::Uint64 | Kind::Sint64 | Kind::Fixed64 | Kind::Sfixed64 => "Int64",
            _ => "number",
        };
        ensure!(declared == expected, "the type should be {expected}");
        Ok(())
    }

    fn check_enum(&self, declared: &str, enumeration: &EnumDescriptor) -> Result<()> {
        let union = between(&self.source, &format!("type {declared} ="), ";").unwrap_or(declared);
        // A union that spans several lines begins with a bar.
        let union = union.trim().trim_start_matches('|');
        let listed: BTreeSet<_> = union.split('|').map(|value| value.trim().trim_matches('"').to_owned()).collect();

        // JSON omits a field whose value is zero.
        let sent = enumeration.values().filter(|value| value.number() != 0);
        let expected: BTreeSet<_> = sent.map(|value| value.name().to_owned()).collect();
        ensure!(listed == expected, "the values should be {expected:?}");
        Ok(())
    }
}

#[test]
fn the_consoles_types_match_the_responses() -> Result<()> {
    let pool = DescriptorPool::decode(conclave_wire::DESCRIPTORS)?;
    let declarations = Declarations { source: read_code(DECLARATIONS)? };
    let mut responses = declarations.members_of("Responses")?;
    // `Responses` lists no stream, and `Info` is no RPC.
    responses.push(("Watch", "WatchResponse"));
    responses.retain(|(name, _)| *name != "Info");

    let declared_names: BTreeSet<_> = responses.iter().map(|(name, _)| *name).collect();
    let served_names: BTreeSet<_> = READS.iter().chain(WRITES).map(|(name, _)| *name).collect();
    ensure!(declared_names == served_names, "{DECLARATIONS} should list the methods {served_names:?}");

    for (name, declared) in responses.into_iter().filter(|(_, declared)| *declared != "unknown") {
        let (_, method) = READS.iter().chain(WRITES).find(|(served, _)| *served == name).context("no such method")?;
        let service = pool.get_service_by_name(method.service()).context("no such service")?;
        let rpc = service.methods().find(|rpc| rpc.name() == method.name()).context("no such RPC")?;
        declarations.check_message(declared, &rpc.output()).with_context(|| format!("{name} in {DECLARATIONS}"))?;
    }
    Ok(())
}

/// The server writes this JSON by hand, so only the names of its fields can be compared.
#[test]
fn the_consoles_info_has_the_servers_fields() -> Result<()> {
    let declarations = Declarations { source: read_code(DECLARATIONS)? };
    let server = read("server/src/console/mod.rs")?;
    let handler = between(&server, "fn info(", "\n    }\n")?;

    let mut pending = declarations.members_of("Info")?;
    while let Some((name, declared)) = pending.pop() {
        ensure!(handler.contains(&format!("\"{name}\":")), "the server's Info has no field {name}");
        if declared.starts_with('{') {
            pending.extend(declarations.members_of(declared.trim_end_matches("[]"))?);
        }
    }
    Ok(())
}
