//! Starts the programs of each route with the manual's configuration. Only addresses and ports are replaced.

use std::{
    ffi::OsStr,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};
use clap::ValueEnum;
use conclave_tests::{
    chaos::network::ADDRESSES,
    process::{Kind, Process, root, script},
};

use super::{CALLER_MACHINE, Site, callers::Caller};
use crate::{machines::MEMBERS, name, servers::System};

/// The port on which each proxy of the manual listens.
const MANUAL_PORT: u16 = 10_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Route {
    Haproxy,
    Nginx,
    Coredns,
    Dnsmasq,
    Traefik,
    Envoy,
    Grpc,
}

impl Route {
    /// Returns the routes that a system can serve. Consul serves xDS only to its service mesh.
    pub(super) fn of(system: System) -> impl Iterator<Item = Self> {
        let all = Self::value_variants().iter().copied();
        all.filter(move |route| system == System::Conclave || !matches!(route, Self::Envoy | Self::Grpc))
    }

    /// Returns the route's program, and installs it if `scripts/site.sh` has not.
    pub(super) fn program(self) -> Result<PathBuf> {
        match self {
            Self::Haproxy | Self::Nginx | Self::Dnsmasq => Ok(name(self).into()),
            Self::Coredns | Self::Traefik => script("scripts/applications.sh", &[&name(self)]),
            Self::Envoy => script("scripts/setup.sh", &["envoy"]),
            Self::Grpc => Ok(script("scripts/foreign.sh", &["xds"])?.with_file_name("python/bin/python")),
        }
    }

    /// All routes share one machine, so each has its own port.
    fn port(self) -> u16 {
        MANUAL_PORT + self as u16
    }

    /// Starts the route's programs and its caller.
    pub(super) fn start(self, site: Site<'_>) -> Result<Caller> {
        let log = site.dir.join(format!("{}-requests.log", name(self)));
        let mut commands = self.servers(site)?;
        commands.push(self.caller(site, &log)?);
        Ok(Caller::new(log, commands.iter_mut().map(Process::spawn_group).collect::<Result<_>>()?))
    }

    fn servers(self, site: Site<'_>) -> Result<Vec<Command>> {
        let port = self.port();
        let example = |page, word| -> Result<String> {
            Ok(example(page, word)?.replace(&MANUAL_PORT.to_string(), &port.to_string()))
        };

        Ok(match self {
            Self::Haproxy => vec![self.configured(site, &["-db", "-f"], &example("dns.md", "server-template")?)?],
            Self::Nginx => {
                let server = example("dns.md", "proxy_pass")?;
                let settings = format!("daemon off; pid nginx.pid; events {{}} http {{ access_log off; {server} }}");
                // Another route's lookups would keep a shared cache fresh, so nginx has a dnsmasq of its own.
                vec![self.dnsmasq(site, 53)?, self.configured(site, &["-e", "stderr", "-p", ".", "-c"], &settings)?]
            }
            Self::Coredns => {
                let settings = example("dns.md", "forward .")?.replace(":53 ", &format!(":{port} "));
                vec![self.configured(site, &["-conf"], &settings)?]
            }
            Self::Dnsmasq => vec![self.dnsmasq(site, port)?],
            Self::Traefik => {
                let settings = example("routes.md", "consulCatalog")? + "global: {checkNewVersion: false}\n";
                let mut commands = vec![self.configured(site, &["--configfile"], &settings)?];
                // Consul's agent has the gateway's address.
                if site.args.system == System::Conclave {
                    commands.push(self.gateway(site, "routes.md")?);
                }
                commands
            }
            Self::Envoy => {
                let flags = ["--disable-hot-restart", "--concurrency", "1", "-c"];
                vec![self.configured(site, &flags, &example("xds.md", "ads_config")?)?]
            }
            Self::Grpc => vec![self.gateway(site, "xds.md")?],
        })
    }

    fn caller(self, site: Site<'_>, log: &Path) -> Result<Command> {
        if self == Self::Grpc {
            let mut python = site.machines.command(CALLER_MACHINE, self.program()?, log)?;
            python.arg(root().join("tests/site/grpc_caller.py")).env("no_grpc_proxy", "127.0.0.1,10.0.0.0/8");
            python.env("GRPC_XDS_BOOTSTRAP_CONFIG", example("xds.md", "xds_servers")?);
            return Ok(python);
        }

        let server = format!("127.0.0.1:{}", self.port());
        let mut caller = site.machines.command(CALLER_MACHINE, &site.args.programs.go, log)?;
        if matches!(self, Self::Coredns | Self::Dnsmasq) {
            caller.args(["call", "http://web.service.conclave:8080", &server]);
        } else {
            caller.args(["call", &format!("http://{server}")]);
        }
        Ok(caller)
    }

    fn command(self, site: Site<'_>, program: impl AsRef<OsStr>) -> Result<Command> {
        let mut command = site.machines.command(CALLER_MACHINE, program, &site.dir.join(name(self) + ".log"))?;
        command.current_dir(site.dir);
        Ok(command)
    }

    /// Returns the route's program with `flags`, followed by a file that holds `settings`.
    fn configured(self, site: Site<'_>, flags: &[&str], settings: &str) -> Result<Command> {
        // Envoy and Traefik choose their parser by the extension.
        let extension = if matches!(self, Self::Envoy | Self::Traefik) { "yaml" } else { "conf" };
        let file = site.dir.join(name(self)).with_extension(extension);
        fs::write(&file, settings)?;

        let mut command = self.command(site, self.program()?)?;
        command.args(flags).arg(file);
        Ok(command)
    }

    fn dnsmasq(self, site: Site<'_>, port: u16) -> Result<Command> {
        let mut command = self.command(site, Self::Dnsmasq.program()?)?;
        command.args(["--no-daemon", "--conf-file=/dev/null", &format!("--port={port}")]);
        // Each line of its configuration is also a flag.
        command.args(example("dns.md", "server=/conclave")?.lines().map(|line| format!("--{line}")));
        Ok(command)
    }

    fn gateway(self, site: Site<'_>, page: &str) -> Result<Command> {
        let mut command = self.command(site, Kind::Conclave.program()?)?;
        command.args(example(page, "gateway start")?.split_whitespace().skip(1));
        Ok(command)
    }
}

/// Returns the tags that the manual gives to an instance behind Traefik.
pub(super) fn traefik_tags() -> Result<Vec<String>> {
    let command = example("routes.md", "traefik.enable")?;
    Ok(command.split_whitespace().filter_map(|word| word.strip_prefix("--tag=")).map(str::to_owned).collect())
}

/// Returns the first fenced block of a page that contains `word`, with the addresses of this site's members.
fn example(page: &str, word: &str) -> Result<String> {
    let text = fs::read_to_string(root().join("docs/discovery").join(page))?;
    let block = text.split("```").skip(1).step_by(2).find(|block| block.contains(word));
    let (_language, example) =
        block.and_then(|block| block.split_once('\n')).with_context(|| format!("{page} has no example with {word}"))?;
    Ok(MEMBERS.fold(example.to_owned(), |example, n| example.replace(&format!("10.0.0.{}", n + 1), ADDRESSES[n])))
}
