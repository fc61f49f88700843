//! Reads the services and checks of a Consul agent's configuration or of a request, as bodies for the `agent/*` routes.
//!
//! Field names lose their case and underscores, which neither Consul nor Conclave distinguishes. `spec` validates
//! the values.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Read},
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::{
    Error,
    hcl::{self, as_list},
    machine::Mode,
    settings::Settings,
    text,
};

const MAX_FILE_BYTES: u64 = 4 << 20;

/// Services come first, because checks refer to them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    Service,
    Check,
}

impl Kind {
    pub fn name(self) -> &'static str {
        match self {
            Self::Service => "service",
            Self::Check => "check",
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct Definition {
    pub kind: Kind,
    pub(crate) id: String,
    /// `None` if a program sent the definition.
    pub(crate) file: Option<PathBuf>,
    pub(crate) token: Option<String>,
    pub body: Value,
}

impl Definition {
    fn new(kind: Kind, file: Option<&Path>, mut body: Value) -> Result<Self, String> {
        let id = id_of(&body, kind)?;
        body["id"] = id.as_str().into();
        let token = remove(&mut body, "token").as_str().filter(|token| !token.is_empty()).map(str::to_owned);
        Ok(Self { kind, id, file: file.map(Path::to_owned), token, body })
    }

    /// Reads the body of a program's registration.
    pub(crate) fn from_request(kind: Kind, given: Value) -> Result<Self, String> {
        let undecodable = |reason: String| format!("Request decode failed: {reason}");
        let mut body = normalized_fields(given, "the body").map_err(undecodable)?;
        if is_blank(&body["name"]) {
            return Err(format!("Missing {} name", kind.name()));
        }
        if kind == Kind::Service {
            gather_checks(&mut body, ["check", "checks"]).map_err(undecodable)?;
        }
        // Only the token of the request counts.
        remove(&mut body, "token");
        Self::new(kind, None, body).map_err(undecodable)
    }

    /// Returns a service's checks, or the check itself. Each is an object with an `id`.
    pub(crate) fn checks(&self) -> &[Value] {
        match self.kind {
            Kind::Service => self.body["checks"].as_array().map(Vec::as_slice).unwrap_or_default(),
            Kind::Check => std::slice::from_ref(&self.body),
        }
    }

    pub(crate) fn label(&self) -> String {
        let source = self.file.as_ref().map(|file| format!("{}: ", file.display()));
        format!("{}{} {:?}", source.unwrap_or_default(), self.kind.name(), self.id)
    }
}

#[derive(Debug, Default)]
pub struct Definitions {
    /// By kind and ID.
    pub entries: BTreeMap<(Kind, String), Definition>,
    pub node_name: Option<String>,
    pub node_meta: Map<String, Value>,
    pub(crate) allows_scripts: bool,
    /// Read only for an agent.
    pub settings: Settings,
    /// The ID in each unknown block that looks like a service or check, and an error for it.
    pub(crate) mistyped_blocks: Vec<(String, String)>,
    /// Describes the parts of the files that have no effect.
    pub(crate) warnings: Vec<String>,
}

impl Definitions {
    /// Reads files in the given order, and those of a directory in the order of their names.
    pub fn read(paths: &[PathBuf], mode: Mode) -> Result<Self, Error> {
        let invalid = |path: &Path, reason| Error::Configuration(format!("{}: {reason}", path.display()));
        let mut definitions = Self::default();
        for path in paths {
            for file in files(path).map_err(|error| invalid(path, error.to_string()))? {
                let added = parse(&file).and_then(|settings| definitions.add_file(&file, settings, mode));
                added.map_err(|reason| invalid(&file, reason))?;
            }
        }
        definitions.attach_checks();
        Ok(definitions)
    }

    fn add_file(&mut self, file: &Path, settings: Value, mode: Mode) -> Result<(), String> {
        let mut ignored = Vec::new();
        for (name, value) in object(settings, "the file")? {
            match normalized_name(&name).as_str() {
                _ if value.is_null() => {}
                "service" | "services" => {
                    for service in as_list(value) {
                        self.add_service(file, service)?;
                    }
                }
                "check" | "checks" => {
                    for check in as_list(value) {
                        self.add(Kind::Check, file, normalized_fields(check, "a check")?)?;
                    }
                }
                "nodename" => {
                    self.node_name = Some(value.as_str().ok_or("node_name must be a string")?.to_owned())
                        .filter(|name| !name.is_empty())
                }
                "nodemeta" => self.node_meta.extend(object(simplified(value), "node_meta")?),
                "enablescriptchecks" | "enablelocalscriptchecks" => self.allows_scripts |= value == true,
                // These are the only other blocks of Consul that have a name.
                "watches" | "segments" => ignored.push(name),
                _ if !defined_ids(&value).is_empty() => {
                    let reason = format!("{}: unknown block {name:?}; expected service or check", file.display());
                    self.mistyped_blocks.extend(defined_ids(&value).into_iter().map(|id| (id, reason.clone())));
                }
                _ if mode == Mode::Agent => self.settings.add(&name, value, &mut ignored)?,
                _ => ignored.push(name),
            }
        }
        if !ignored.is_empty() {
            self.warn(file, &format!("ignoring {}", ignored.join(", ")));
        }
        Ok(())
    }

    fn add_service(&mut self, file: &Path, given: Value) -> Result<(), String> {
        let mut service = normalized_fields(given, "a service")?;
        let id = id_of(&service, Kind::Service)?;
        if !text(&service, "kind").is_empty() {
            self.warn(file, &format!("ignoring service {id:?}, which is part of the service mesh"));
            return Ok(());
        }
        for field in ["connect", "proxy"] {
            if !remove(&mut service, field).is_null() {
                self.warn(file, &format!("ignoring {field} in service {id:?}: there is no service mesh"));
            }
        }

        gather_checks(&mut service, ["checks", "check"])?;
        self.add(Kind::Service, file, service)
    }

    fn add(&mut self, kind: Kind, file: &Path, body: Value) -> Result<(), String> {
        let mut definition = Definition::new(kind, Some(file), body)?;
        if kind == Kind::Check && definition.body["name"].is_null() {
            definition.body["name"] = definition.id.as_str().into();
        }
        if let Some(Definition { id, file: Some(earlier), .. }) =
            self.entries.insert((kind, definition.id.clone()), definition)
        {
            self.warn(file, &format!("{} {id:?} replaces that of {}", kind.name(), earlier.display()));
        }
        Ok(())
    }

    /// Moves checks into the service that they name, so that it is never registered without them.
    fn attach_checks(&mut self) {
        // Checks sort after services, so this takes out all checks. Those without a known service are put back.
        for (key, check) in self.entries.split_off(&(Kind::Check, String::new())) {
            let service = self.entries.get_mut(&(Kind::Service, text(&check.body, "serviceid").to_owned()));
            if let Some(checks) = service.and_then(|service| service.body["checks"].as_array_mut()) {
                checks.push(check.body);
            } else {
                self.entries.insert(key, check);
            }
        }
    }

    fn warn(&mut self, file: &Path, warning: &str) {
        self.warnings.push(format!("{}: {warning}", file.display()));
    }
}

/// The IDs that the blocks in `value` would have as services or checks.
fn defined_ids(value: &Value) -> Vec<String> {
    let id = |block| id_of(&normalized_fields(block, "a block").ok()?, Kind::Check).ok();
    as_list(value.clone()).into_iter().filter_map(id).collect()
}

/// Moves all of a service's checks to its field `checks`, and gives each an ID.
///
/// A check without an ID is named after its service. If there are several, they are numbered in the order of `fields`,
/// which in Consul differs between files and requests.
fn gather_checks(service: &mut Value, fields: [&str; 2]) -> Result<(), String> {
    let id = id_of(service, Kind::Service)?;
    let mut given = fields.map(|field| as_list(remove(service, field))).concat();
    given.retain(|check| !is_blank(check));
    let is_numbered = given.len() > 1;

    let mut checks: Vec<Value> = Vec::new();
    for (number, check) in (1..).zip(given) {
        let mut check = normalized_fields(check, "a check")?;
        remove(&mut check, "token");
        if check["id"].is_null() || check["id"] == "" {
            check["id"] = if is_numbered { format!("service:{id}:{number}") } else { format!("service:{id}") }.into();
        }
        checks.retain(|earlier| earlier["id"] != check["id"]);
        checks.push(check);
    }
    service["checks"] = checks.into();
    Ok(())
}

/// Whether this is a zero value, which clients send for a field that is not set.
pub(crate) fn is_blank(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(is_set) => !is_set,
        Value::Number(number) => number.as_u64() == Some(0),
        Value::String(text) => text.is_empty() || text == "0s",
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(is_blank),
    }
}

fn files(path: &Path) -> io::Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut files = fs::read_dir(path)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    files.retain(|file| !file.is_dir() && file.extension().is_some_and(|suffix| suffix == "json" || suffix == "hcl"));
    files.sort();
    Ok(files)
}

fn parse(file: &Path) -> Result<Value, String> {
    let mut bytes = Vec::new();
    let read = File::open(file).and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes));
    let length = read.map_err(|error| error.to_string())?;
    if length as u64 > MAX_FILE_BYTES {
        return Err(format!("the file has more than {MAX_FILE_BYTES} bytes"));
    }

    let source = &conclave_wire::text::decode(&bytes).map_err(|error| error.to_string())?;
    // An empty file is not valid JSON, so it is read as HCL whatever its name.
    let is_named_json = file.extension().is_some_and(|suffix| suffix == "json") && !source.trim().is_empty();
    if is_named_json || source.trim_start().starts_with('{') { super::json::parse(source) } else { hcl::parse(source) }
}

/// Returns the `id` field, which defaults to `name`.
fn id_of(body: &Value, kind: Kind) -> Result<String, String> {
    let id = [&body["id"], &body["name"]].into_iter().find(|id| !id.is_null() && **id != "");
    id.and_then(Value::as_str)
        .map(str::to_owned)
        .ok_or_else(|| format!("a {} needs a string as its name and id", kind.name()))
}

/// Returns the object of a service or check with uniform field names.
pub(crate) fn normalized_fields(given: Value, description: &str) -> Result<Value, String> {
    let mut fields = Map::new();
    for (given_name, value) in object(given, description)? {
        let name = normalized_name(&given_name);
        let (name, value) = match name.as_str() {
            // Not `simplified`, which would merge several checks into one.
            "check" | "checks" => (name, value),
            "checkid" => ("id".to_owned(), value),
            "scriptargs" => ("args".to_owned(), value),
            _ => (name, simplified(value)),
        };
        // Some clients send both spellings of a field.
        let field = fields.entry(name).or_insert(Value::Null);
        if is_blank(field) {
            *field = value;
        } else if !is_blank(&value) && *field != value {
            return Err(format!("{description} has {given_name} more than once"));
        }
    }
    Ok(fields.into())
}

/// Joins repeated blocks, such as two of `meta`, and reads `80.0` as a whole number.
fn simplified(value: Value) -> Value {
    match value {
        Value::Array(blocks) if !blocks.is_empty() && blocks.iter().all(Value::is_object) => {
            Value::Object(blocks.iter().filter_map(Value::as_object).flat_map(Map::clone).collect())
        }
        Value::Object(fields) => {
            Value::Object(fields.into_iter().map(|(name, value)| (name, simplified(value))).collect())
        }
        Value::Number(number) => number.to_string().trim_end_matches(".0").parse().unwrap_or(Value::Number(number)),
        other => other,
    }
}

fn object(value: Value, description: &str) -> Result<Map<String, Value>, String> {
    match value {
        Value::Object(fields) => Ok(fields),
        _ => Err(format!("{description} must be an object")),
    }
}

pub(crate) fn remove(object: &mut Value, field: &str) -> Value {
    object.as_object_mut().and_then(|fields| fields.remove(field)).unwrap_or_default()
}

pub(crate) fn normalized_name(name: &str) -> String {
    name.replace('_', "").to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    type Outcome<T> = Result<T, Box<dyn std::error::Error>>;

    fn read(files: &[(&str, &str)]) -> Outcome<Definitions> {
        let dir = tempfile::tempdir()?;
        files.iter().try_for_each(|(name, source)| fs::write(dir.path().join(name), source))?;
        Ok(Definitions::read(&[dir.path().to_owned()], Mode::Register)?)
    }

    #[test]
    fn files_of_both_formats_are_combined() -> Outcome<()> {
        let service = r#"data_dir = "/x"
            service { name = "web" meta { A_b = "1" } meta { c = "2" } check { ttl = "1s" } checks = [{ ttl = "2s" }] }"#;
        let check = "\u{feff}{\"Check\": {\"CheckID\": \"disk\", \"service_id\": \"web\", \"TTL\": \"3s\"}}\r\n";
        let definitions = read(&[("a.json", check), ("b.hcl", service), ("consul.env", "?"), ("empty.json", "")])?;

        let bodies: Vec<_> = definitions.entries.into_values().map(|entry| entry.body).collect();
        let checks = json!([
            { "id": "service:web:1", "ttl": "2s" },
            { "id": "service:web:2", "ttl": "1s" },
            { "id": "disk", "name": "disk", "serviceid": "web", "ttl": "3s" },
        ]);
        assert_eq!(bodies, [json!({ "id": "web", "name": "web", "meta": { "A_b": "1", "c": "2" }, "checks": checks })]);
        assert!(definitions.warnings.concat().ends_with("b.hcl: ignoring data_dir"));
        Ok(())
    }

    #[test]
    fn errors_name_the_file_and_the_cause() {
        for (source, cause) in [
            ("service { port = 1 }", "a service needs a string as its name"),
            ("services = [1]", "a service must be an object"),
            ("check { name = \"a\" Name = \"b\" }", "a check has name more than once"),
            ("{\"service\": {},}", "invalid JSON: trailing comma at line 1"),
        ] {
            let error = read(&[("a.hcl", source)]).expect_err(source);
            assert!(error.to_string().contains(&format!("a.hcl: {cause}")), "{error}");
        }
    }
}
