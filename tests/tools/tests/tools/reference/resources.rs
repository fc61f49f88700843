//! The custom resource reference, from the operator's CRDs.

use anyhow::Result;
use serde_json::{Value, json};

use super::{check_page, inline, section};

/// Fields that are not expanded, because Kubernetes documents their types.
const OPAQUE: [(&str, &str); 9] = [
    ("affinity", "Affinity"),
    ("conditions", "Condition"),
    ("env", "EnvVar"),
    ("pullSecrets", "LocalObjectReference"),
    ("resources", "ResourceRequirements"),
    ("securityContext", "PodSecurityContext"),
    ("tolerations", "Toleration"),
    ("topologySpreadConstraints", "TopologySpreadConstraint"),
    ("volumeMounts", "VolumeMount"),
];

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn type_name(schema: &Value) -> String {
    let values: Vec<_> = items(&schema["enum"]).filter_map(Value::as_str).collect();
    if !values.is_empty() {
        return format!("`{}`", values.join("`, `"));
    }
    match schema.get("additionalProperties") {
        Some(values) if values.is_object() => format!("map of {}", type_name(values)),
        _ => schema["type"].as_str().unwrap_or("integer or string").to_owned(),
    }
}

fn description(schema: &Value) -> String {
    let bounds = ["minimum", "maximum"].into_iter().filter_map(|key| Some(format!("{key} {}", schema[key].as_f64()?)));
    let messages = items(&schema["x-kubernetes-validations"]).filter_map(|rule| rule["message"].as_str());
    let rules: Vec<_> = bounds.filter(|bound| bound != "minimum 0").chain(messages.map(str::to_owned)).collect();
    let rules = if rules.is_empty() { String::new() } else { format!("Validation: {}.", rules.join("; ")) };
    inline(&format!("{} {rules}", schema["description"].as_str().unwrap_or_default()))
}

fn add_fields(parent: &Value, prefix: &str, rows: &mut Vec<[String; 4]>) {
    for (name, field) in parent["properties"].as_object().into_iter().flatten() {
        let path = format!("{prefix}{name}{}", if field["type"] == "array" { "[]" } else { "" });
        let element = field.get("items").unwrap_or(field);
        let opaque = OPAQUE.iter().find(|(opaque, _)| opaque == name).map(|(_, kind)| format!("Kubernetes {kind}"));
        let default = match &field["default"] {
            _ if items(&parent["required"]).any(|required| required == name) => "required".to_owned(),
            Value::Null | Value::Object(_) => String::new(),
            value => format!("`{value}`"),
        };
        let expand = opaque.is_none() && path != "status.progress";
        rows.push([format!("`{path}`"), opaque.unwrap_or_else(|| type_name(element)), default, description(field)]);
        if expand {
            add_fields(element, &format!("{path}."), rows);
        }
    }
}

#[test]
fn the_custom_resource_reference_is_current() -> Result<()> {
    let mut page = String::new();
    for spec in conclave_operator::resource::definitions().into_iter().map(|definition| definition.spec) {
        for version in &spec.versions {
            let (schema, mut rows) = (&serde_json::to_value(&version.schema)?["openAPIV3Schema"], Vec::new());
            add_fields(schema, "", &mut rows);
            // The schema's own description is a placeholder from kube's derive macro.
            let rules = description(&json!({ "x-kubernetes-validations": schema["x-kubernetes-validations"] }));
            let about = format!("`apiVersion: {}/{}`. {rules}", spec.group, version.name);
            page += &section(
                &format!("## {}", spec.names.kind),
                about.trim_end(),
                ["Field", "Type", "Default", "Description"],
                rows,
            );
        }
    }
    check_page("docs/reference/custom-resources.md", &page)
}
