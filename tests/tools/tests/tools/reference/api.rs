//! The API reference, from the protobuf descriptors and the JSON gateway's routes.

use std::collections::BTreeMap;

use anyhow::Result;
use conclave_server::gateway::Routes;
use prost_reflect::{DescriptorPool, FileDescriptor, Kind, ServiceDescriptor};

use super::{check_page, inline, section};

/// The section of each message and enum that a method uses, by full name.
type Types = BTreeMap<String, String>;

fn comment(file: &FileDescriptor, path: &[i32]) -> String {
    let mut locations = file.file_descriptor_proto().source_code_info.iter().flat_map(|info| &info.location);
    let location = locations.find(|location| location.path == path);
    location.map(|at| inline(&[at.leading_comments(), at.trailing_comments()].join(" "))).unwrap_or_default()
}

/// Returns a link to the type, and adds it and the types of its fields to `types`.
fn link(kind: &Kind, types: &mut Types) -> String {
    let (name, full_name, file, path) = match kind {
        Kind::Message(of) => (of.name(), of.full_name(), of.parent_file(), of.path()),
        Kind::Enum(of) => (of.name(), of.full_name(), of.parent_file(), of.path()),
        scalar => return format!("{scalar:?}"),
    };
    if !types.contains_key(full_name) {
        // The placeholder ends the recursion for nested transactions.
        types.insert(full_name.to_owned(), String::new());
        let mut rows = Vec::new();
        for field in kind.as_message().into_iter().flat_map(|message| message.fields()) {
            let repeated = if field.is_list() || field.is_map() { "repeated " } else { "" };
            let oneof = field.containing_oneof().filter(|oneof| oneof.fields().len() > 1);
            let oneof = oneof.map(|oneof| format!(" (oneof `{}`)", oneof.name())).unwrap_or_default();
            let field_type = format!("{repeated}{}{oneof}", link(&field.kind(), types));
            rows.push([format!("`{}`", field.name()), field_type, comment(&file, field.path())]);
        }
        for value in kind.as_enum().into_iter().flat_map(|enumeration| enumeration.values()) {
            rows.push([format!("`{}`", value.name()), value.number().to_string(), comment(&file, value.path())]);
        }
        let headers = ["Name", if kind.as_enum().is_some() { "Number" } else { "Type" }, "Description"];
        types.insert(full_name.to_owned(), section(&format!("### {full_name}"), &comment(&file, path), headers, rows));
    }
    format!("[{name}](#{})", full_name.to_lowercase().replace('.', ""))
}

fn describe(service: &ServiceDescriptor, routes: &Routes, types: &mut Types) -> String {
    let (file, mut rows) = (service.parent_file(), Vec::new());
    for method in service.methods() {
        let grpc_path = format!("/{}/{}", service.full_name(), method.name());
        let paths: Vec<_> = routes.paths_of(&grpc_path).map(|path| format!("`/v3/{path}`")).collect();
        let sides = [(method.is_client_streaming(), method.input()), (method.is_server_streaming(), method.output())];
        let [request, response] = sides.map(|(streams, message)| {
            format!("{}{}", if streams { "stream of " } else { "" }, link(&Kind::Message(message), types))
        });
        rows.push([format!("`{}`", method.name()), comment(&file, method.path()), request, response, paths.join(", ")]);
    }
    let headers = ["Method", "Description", "Request", "Response", "JSON path"];
    section(&format!("### {}", service.full_name()), &comment(&file, service.path()), headers, rows)
}

#[test]
fn the_api_reference_is_current() -> Result<()> {
    let (pool, routes) = (DescriptorPool::decode(conclave_wire::DESCRIPTORS)?, Routes::load());
    let (mut page, mut types) = ("\n## Services\n".to_owned(), Types::new());
    for service in pool.services() {
        if ["etcd/", "conclave/"].iter().any(|dir| service.parent_file().name().starts_with(dir)) {
            page += &describe(&service, &routes, &mut types);
        }
    }
    page += "\n## Messages and enums\n";
    page.extend(types.into_values());
    check_page("docs/reference/api.md", &page)
}
