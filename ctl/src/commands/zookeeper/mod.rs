//! `zookeeper`: browses, imports and exports the ZooKeeper tree through the Admin API.

mod browse;
mod config;
mod export;
mod import;

use serde_json::Value;

use crate::{
    cli::{Globals, zookeeper::Zookeeper},
    failure::Failure,
    invocation::Invocation,
    print::{Format, escaped_json},
};

pub(super) async fn run(globals: &Globals, command: Zookeeper) -> Result<(), Failure> {
    let invocation = Invocation::new(globals)?;
    if !matches!(invocation.printer.format, Format::Simple | Format::Json) {
        return Err(invocation.printer.format.not_supported());
    }
    match command {
        Zookeeper::Ls { path, recursive } => browse::list(&invocation, path, recursive).await,
        Zookeeper::Get { path } => browse::get(&invocation, &path).await,
        Zookeeper::Stat { path } => browse::stat(&invocation, &path).await,
        Zookeeper::Import(args) => import::run(&invocation, &args).await,
        Zookeeper::Export { dir } => export::run(&invocation, &dir).await,
        Zookeeper::Config { file } => config::run(&file, invocation.printer.format),
    }
}

fn json_line(value: &Value) -> String {
    escaped_json(&value.to_string()) + "\n"
}
