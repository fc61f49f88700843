//! `consul agent`: takes the place of Consul's agent on one machine.

use std::{net::SocketAddr, path::Path, rc::Rc};

use conclave_agent::{
    Definitions, dns_relay, http_port,
    machine::{Link, Machine, Mode, Options, TokenFiles, default_data_dir, host_name},
};
use serde_json::json;
use tokio::net::TcpListener;

use super::register::print_definitions;
use crate::{
    cli::{Globals, consul::ConsulAgent},
    failure::{Failure, code},
    invocation::Invocation,
    print::{
        emit, escaped, escaped_json,
        notices::{self, announce},
        warn,
    },
};

pub(super) async fn run(globals: &Globals, invocation: &Invocation, args: &ConsulAgent) -> Result<(), Failure> {
    let invalid = |reason: String| Failure::new(code::INVALID_INPUT, reason);
    let files = Definitions::read(&args.paths, Mode::Agent)?;
    let node = args.node.clone().or_else(|| files.node_name.clone()).unwrap_or_else(host_name);
    if node.trim().is_empty() {
        return Err(Failure::bad_args("the node has no name; set --node"));
    }
    let addresses =
        if args.listen.is_empty() { files.settings.listen_addresses().map_err(invalid)? } else { args.listen.clone() };
    let dns_addresses = files.settings.dns_addresses(args.listen.is_empty()).unwrap_or_else(|reason| {
        warn(format_args!("serving no DNS: {reason}"));
        Vec::new()
    });
    let data_dir = args.data_dir.clone().or_else(|| files.settings.data_dir());
    let data_dir = data_dir.or_else(|| default_data_dir(&format!("agent {node}"), &args.paths));
    let options = Options {
        mode: Mode::Agent,
        paths: args.paths.clone(),
        allows_scripts: args.enable_script_checks,
        interval: args.interval,
        data_dir: Some(data_dir.ok_or_else(|| Failure::bad_args("this user has no home directory; set --data-dir"))?),
        address: if args.advertise.is_some() {
            args.advertise
        } else {
            files.settings.advertised().map_err(invalid)?
        },
    };
    if args.dry_run {
        let line = json!({ "node": { "name": node, "address": options.address, "meta": files.node_meta, "listen": addresses } });
        emit((escaped_json(&line.to_string()) + "\n").as_bytes())?;
        return print_definitions(&options, &files);
    }

    let token_files =
        TokenFiles { own: args.token_file.as_deref().map(Path::new), default: args.default_token_file.as_deref() };
    let link = Link::for_agent(
        &args.to,
        invocation.config.consul_access(),
        node.clone(),
        token_files,
        !globals.cert.is_empty(),
    )?;
    // Bind first, so that a second agent fails before it touches the saved registrations.
    let mut listeners = Vec::new();
    for address in &addresses {
        listeners.push(bind(*address).await?);
    }
    notices::write_in_background()?;
    let machine = Rc::new(Machine::start(link, options, files).await?);
    for listener in &listeners {
        announce(format_args!("serving the node {} on {}", escaped(&node), listener.local_addr()?));
    }
    http_port::serve(listeners, &machine);
    if !dns_addresses.is_empty() {
        tokio::task::spawn_local(dns_relay::serve(dns_addresses, args.dns_to.clone(), Rc::clone(&machine.link)));
    }
    Ok(machine.run().await?)
}

async fn bind(address: SocketAddr) -> Result<TcpListener, Failure> {
    TcpListener::bind(address).await.map_err(|error| {
        Failure::new(code::ERROR, format!("cannot listen on {address}: {error}")).hint(
            "Stop Consul's agent, or set --listen. On a member's machine, give the member another address or port.",
        )
    })
}
