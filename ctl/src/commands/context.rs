//! `context`: manages the saved endpoints and credentials.

use std::path::{Path, PathBuf};

use serde_json::json;
use toml_edit::{Array, DocumentMut, Item, Table, Value, value};

use crate::{
    cli::{Context, FlagSource, Globals},
    contexts::{self, File},
    failure::Failure,
    print::{Format, emit},
};

/// Global flags that a context stores.
const STORED_FLAGS: [&str; 5] = ["endpoints", "cacert", "cert", "key", "user"];
/// Flags that apply to this command and are not stored.
const UNSTORED_FLAGS: [&str; 4] = ["write-out", "hex", "debug", "context"];

pub(super) fn run(globals: &Globals, command: Context) -> Result<(), Failure> {
    let format = Format::parse(&globals.write_out)?;
    if !matches!(format, Format::Simple | Format::Json) {
        return Err(format.not_supported());
    }
    let path = contexts::path().ok_or_else(|| {
        Failure::bad_args("cannot locate the configuration file").hint("Set $HOME or $CONCLAVECTL_CONFIG.")
    })?;
    let text = contexts::text(&path)?;
    let file = File::parse(&path, &text)?;
    // `file` is for lookups. Edits go to `document`, which keeps the user's comments and layout.
    let mut document: DocumentMut = text.parse().expect("it was parsed before");

    match command {
        Context::List => return emit(list(&file, format).as_bytes()),
        Context::Show { args } => return emit(show(&file, &args, &document, format)?.as_bytes()),
        Context::Use { args } => {
            let name = context_name(args)?;
            // Fail if there is no such context.
            file.get(&name)?;
            document["current"] = value(name);
        }
        Context::Set { args, password_file, password_command } => {
            let mut settings = settings_from_flags(globals)?;
            settings.extend(password_file.map(|path| ("password-file", setting(&absolute(&path)))));
            settings.extend(password_command.map(|command| ("password-command", setting(&command))));
            set(&mut document, &context_name(args)?, settings)?;
        }
        Context::Delete { args } => {
            let name = context_name(args)?;
            // Fail if there is no such context.
            file.get(&name)?;
            document["contexts"].as_table_like_mut().expect("the context exists").remove(&name);
            if file.current.as_ref() == Some(&name) {
                document.remove("current");
            }
        }
    }
    contexts::write(&path, &document.to_string())
}

fn context_name(args: Vec<String>) -> Result<String, Failure> {
    match <[String; 1]>::try_from(args) {
        Ok([name]) if !name.is_empty() => Ok(name),
        _ => Err(Failure::bad_args("this command takes one argument: the name of a context")),
    }
}

fn list(file: &File, format: Format) -> String {
    if format == Format::Json {
        return format!("{}\n", json!({ "current": file.current, "contexts": file.contexts }));
    }
    let line = |(name, context): (&String, &contexts::Context)| {
        let star = if file.current.as_ref() == Some(name) { "*" } else { " " };
        let user = context.user.as_ref().map(|user| format!("  as {user}")).unwrap_or_default();
        format!("{star} {name}  {}{user}\n", context.endpoints.clone().unwrap_or_default().join(","))
    };
    file.contexts.iter().map(line).collect()
}

fn show(file: &File, args: &[String], document: &DocumentMut, format: Format) -> Result<String, Failure> {
    let name = match args {
        [] => file.current.as_ref().ok_or_else(|| {
            Failure::bad_args("there is no current context").hint("Select one with `conclavectl context use NAME`.")
        })?,
        [name] => name,
        _ => return Err(Failure::bad_args("context show takes one argument at most: the name of a context")),
    };
    let context = file.get(name)?;
    if format == Format::Json {
        return Ok(format!("{}\n", json!(context)));
    }
    let table = document["contexts"][name].as_table_like().expect("the configuration was read from this file");
    Ok(table.iter().map(|(name, item)| format!("{name} = {}\n", item.to_string().trim())).collect())
}

/// Settings from the command line. `None` removes a setting.
type Settings = Vec<(&'static str, Option<Value>)>;

/// An empty flag value, as in `--user=`, removes the setting.
fn setting(text: &str) -> Option<Value> {
    if text.is_empty() { None } else { Some(text.into()) }
}

/// Makes a path independent of the working directory.
fn absolute(path: &str) -> String {
    let absolute = std::path::absolute(Path::new(path)).ok().map(PathBuf::into_os_string);
    absolute.and_then(|path| path.into_string().ok()).unwrap_or_else(|| path.to_owned())
}

fn settings_from_flags(globals: &Globals) -> Result<Settings, Failure> {
    let mut settings = Settings::new();
    let on_command_line = globals.sources.iter().filter(|(_, source)| **source == FlagSource::CommandLine);
    for flag in on_command_line.map(|(flag, _)| flag.as_str()) {
        let Some(name) = STORED_FLAGS.into_iter().find(|name| *name == flag) else {
            if UNSTORED_FLAGS.contains(&flag) {
                continue;
            }
            return Err(Failure::bad_args(format!("a context cannot store --{flag}")).hint(
                "A context stores --endpoints, --cacert, --cert, --key, --user, and either --password-file or \
                 --password-command.",
            ));
        };
        let value = match name {
            "endpoints" => {
                let all: Array = globals.endpoints.iter().filter(|endpoint| !endpoint.is_empty()).collect();
                if all.is_empty() { None } else { Some(all.into()) }
            }
            "cacert" => setting(&absolute(&globals.cacert)),
            "cert" => setting(&absolute(&globals.cert)),
            "key" => setting(&absolute(&globals.key)),
            _ => setting(&globals.user),
        };
        settings.push((name, value));
    }
    Ok(settings)
}

/// Changes one context of the document; comments and all else stay as they are.
fn set(document: &mut DocumentMut, name: &str, settings: Settings) -> Result<(), Failure> {
    if settings.is_empty() {
        return Err(Failure::bad_args("there is nothing to set").hint("`conclavectl help context set` shows examples."));
    }

    let contexts = document.entry("contexts").or_insert_with(|| {
        let mut table = Table::new();
        table.set_implicit(true);
        Item::Table(table)
    });
    let contexts = contexts.as_table_like_mut().expect("the file was read");
    let context = contexts.entry(name).or_insert_with(|| Item::Table(Table::new()));
    let context = context.as_table_like_mut().expect("the file was read");
    for (name, setting) in settings {
        match setting {
            Some(setting) => drop(context.insert(name, value(setting))),
            None => drop(context.remove(name)),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;

    #[test]
    fn edits_preserve_other_settings_and_comments() {
        let mut document: DocumentMut = "# mine\n[contexts.a]\nuser = \"x\" # who\n".parse().unwrap();
        let endpoints: Array = ["a:1"].into_iter().collect();
        set(&mut document, "b", vec![("endpoints", Some(endpoints.into()))]).unwrap();
        let text = "# mine\n[contexts.a]\nuser = \"x\" # who\n\n[contexts.b]\nendpoints = [\"a:1\"]\n";
        assert_eq!(document.to_string(), text);
        set(&mut document, "a", vec![("user", None), ("cacert", setting("/c"))]).unwrap();
        assert!(document.to_string().starts_with("# mine\n[contexts.a]\ncacert = \"/c\"\n"));
        assert!(set(&mut document, "a", Vec::new()).is_err());
    }
}
