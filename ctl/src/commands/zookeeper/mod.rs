//! `zookeeper`: browses, imports and exports the ZooKeeper tree through the Admin API.

mod browse;
mod config;
mod export;
mod import;

use serde_json::Value;

use super::Session;
use crate::{
    cli::{Globals, zookeeper::Zookeeper},
    failure::Failure,
    print::{Format, escaped_json},
};

pub(super) async fn run(globals: &Globals, command: Zookeeper) -> Result<(), Failure> {
    let session = Session::new(globals)?;
    if !matches!(session.printer.format, Format::Simple | Format::Json) {
        return Err(session.printer.format.not_supported());
    }
    match command {
        Zookeeper::Ls { path, recursive } => browse::list(&session, path, recursive).await,
        Zookeeper::Get { path } => browse::get(&session, &path).await,
        Zookeeper::Stat { path } => browse::stat(&session, &path).await,
        Zookeeper::Import(args) => import::run(&session, &args).await,
        Zookeeper::Export { dir } => export::run(&session, &dir).await,
        Zookeeper::Config { file } => config::run(&file, session.printer.format),
    }
}

fn json_line(value: &Value) -> String {
    escaped_json(&value.to_string()) + "\n"
}
