//! `zookeeper config`: prints the flags that correspond to a `zoo.cfg`.

use std::{collections::BTreeMap, fmt::Display, fs::File, io::Read as _, path::Path};

use serde_json::json;

use super::json_line;
use crate::{
    failure::{Failure, code},
    print::{Format, emit, escaped},
    zookeeper::{
        properties,
        settings::{Translation, translate},
    },
};

const MAX_FILE_BYTES: u64 = 1 << 20;

pub(super) fn run(path: &Path, format: Format) -> Result<(), Failure> {
    let mut settings = read(path)?;
    if let Some(dynamic) = settings.remove("dynamicConfigFile") {
        // The files may have been copied from the server.
        let copy = Path::new(&dynamic).file_name().map(|name| path.with_file_name(name)).filter(|copy| copy.exists());
        let servers = read(copy.as_deref().unwrap_or(Path::new(&dynamic)));
        settings.extend(servers.map_err(|failure| failure.hint("Copy the dynamicConfigFile next to zoo.cfg."))?);
        settings.remove("version");
    }

    let own_id = settings.get("dataDir").and_then(|dir| conclave_wire::text::read(Path::new(dir).join("myid")).ok());
    let translation = translate(settings, own_id.as_deref().map(str::trim));
    let Translation { flags, notes } = translation.map_err(|error| unusable(path, error))?;
    if format == Format::Json {
        return emit(json_line(&json!({ "flags": flags, "notes": notes })).as_bytes());
    }

    let flags = flags.iter().map(|flag| quoted(&escaped(flag)) + "\n");
    let notes = notes.iter().map(|(key, note)| format!("# {}: {}\n", escaped(key), escaped(note)));
    emit(flags.chain(notes).collect::<String>().as_bytes())
}

fn read(path: &Path) -> Result<BTreeMap<String, String>, Failure> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes));
    if read.map_err(|error| unusable(path, error))? as u64 > MAX_FILE_BYTES {
        return Err(unusable(path, "it is larger than 1 MiB"));
    }
    properties::parse(&bytes).map_err(|error| unusable(path, error))
}

fn unusable(path: &Path, reason: impl Display) -> Failure {
    Failure::new(code::ERROR, format!("cannot translate {}: {reason}", path.display()))
}

/// Makes a flag safe to paste into a shell.
fn quoted(flag: &str) -> String {
    let is_plain = flag.chars().all(|c| c.is_ascii_alphanumeric() || "-_=,.:/@".contains(c));
    if is_plain { flag.to_owned() } else { format!("'{}'", flag.replace('\'', r"'\''")) }
}
