//! Looks up SRV records, which the system resolver does not provide.

use hickory_resolver::{
    TokioResolver,
    config::{ResolverConfig, ResolverOpts},
    net::{NetError, runtime::TokioRuntimeProvider},
    proto::rr::{Name, RData},
    system_conf::parse_resolv_conf,
};

use crate::url::Url;

/// Maximum records used from one response. A cluster has far fewer members.
const MAX_RECORDS: usize = 256;

/// An SRV record (RFC 2782).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Record {
    pub priority: u16,
    pub target: String,
    pub port: u16,
}

/// Why a lookup returned no records.
#[derive(Debug, thiserror::Error)]
pub enum DnsError {
    #[error("cannot use /etc/resolv.conf: {0}")]
    Configuration(String),
    #[error("lookup {0}: no such host")]
    NoRecords(String),
    #[error("lookup {name}: {reason}")]
    Failed { name: String, reason: String },
    /// Several names were tried.
    #[error("{}", join(.0))]
    AllFailed(Vec<DnsError>),
}

fn join(errors: &[DnsError]) -> String {
    errors.iter().map(DnsError::to_string).collect::<Vec<_>>().join("; ")
}

pub struct Resolver(TokioResolver);

impl Resolver {
    /// Reads the system's configuration.
    pub fn from_system() -> Result<Self, DnsError> {
        let file = std::fs::read("/etc/resolv.conf").unwrap_or_default();
        parse(&file).and_then(Self::new).map_err(|error| DnsError::Configuration(error.to_string()))
    }

    fn new((config, mut options): (ResolverConfig, ResolverOpts)) -> Result<Self, NetError> {
        // Try the name as given before any search domain.
        options.ndots = 0;
        let mut builder = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
        *builder.options_mut() = options;
        builder.build().map(Self)
    }

    /// Looks up the SRV records of `name`, sorted by priority.
    pub async fn srv(&self, name: &str) -> Result<Vec<Record>, DnsError> {
        let failed = |reason: String| DnsError::Failed { name: name.to_owned(), reason };
        let parsed = Name::from_str_relaxed(name).map_err(|error| failed(error.to_string()))?;
        let response = match self.0.srv_lookup(parsed).await {
            Ok(response) => response,
            Err(error) if error.is_no_records_found() => return Err(DnsError::NoRecords(name.to_owned())),
            Err(error) => return Err(failed(error.to_string())),
        };

        let records = response.answers().iter().filter_map(|reply| match &reply.data {
            RData::SRV(srv) => Some(Record { priority: srv.priority, target: srv.target.to_ascii(), port: srv.port }),
            _ => None,
        });
        let mut records: Vec<_> = records.take(MAX_RECORDS).collect();
        records.sort();
        Ok(records)
    }
}

/// Parses resolv.conf(5). A file without a name server selects the local one.
fn parse(file: &[u8]) -> Result<(ResolverConfig, ResolverOpts), NetError> {
    parse_resolv_conf(file).or_else(|_| parse_resolv_conf([file, b"\nnameserver 127.0.0.1\n"].concat()))
}

/// Returns the client URLs and priorities in the SRV records `_etcd-client._tcp.DOMAIN` and
/// `_etcd-client-ssl._tcp.DOMAIN`. `service` is a suffix for the service names.
///
/// # Errors
/// Fails if there are no records.
pub async fn for_clients(domain: &str, service: &str) -> Result<Vec<(u16, Url)>, DnsError> {
    let resolver = Resolver::from_system()?;
    let suffix = if service.is_empty() { String::new() } else { format!("-{service}") };

    let mut urls = Vec::new();
    let mut failed = Vec::new();
    for (tls, name) in [(true, "etcd-client-ssl"), (false, "etcd-client")] {
        match resolver.srv(&format!("_{name}{suffix}._tcp.{domain}")).await {
            Ok(records) => urls.extend(records.into_iter().map(|Record { priority, target, port }| {
                (priority, Url { tls, host: target.trim_end_matches('.').to_owned(), port })
            })),
            Err(reason) => failed.push(reason),
        }
    }
    if urls.is_empty() { Err(DnsError::AllFailed(failed)) } else { Ok(urls) }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use hickory_resolver::{
        config::ProtocolConfig,
        proto::{
            op::{Message, ResponseCode},
            rr::{self, rdata::SRV},
        },
    };
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::{TcpListener, UdpSocket},
    };

    use super::*;

    fn respond(query: &[u8]) -> Message {
        let mut response = Message::from_vec(query).unwrap().into_response();
        let name = response.queries[0].name().clone();
        if name.to_ascii() != "_etcd-server._tcp.a_b.cluster.local." {
            response.metadata.response_code = ResponseCode::NXDomain;
            return response;
        }
        for (priority, host) in [(2, "m0.test."), (1, "m1.test.")] {
            let data = RData::SRV(SRV::new(priority, 0, 2380, host.parse().unwrap()));
            response.add_answer(rr::Record::from_rdata(name.clone(), 9, data));
        }
        response
    }

    /// Returns the UDP and TCP ports of a server that sends records only over TCP.
    async fn serve() -> (u16, u16) {
        let udp = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let ports = (udp.local_addr().unwrap().port(), tcp.local_addr().unwrap().port());
        tokio::spawn(async move {
            let mut query = [0; 512];
            while let Ok((length, from)) = udp.recv_from(&mut query).await {
                let response = respond(&query[..length]);
                let response = if response.answers.is_empty() { response } else { response.truncate() };
                udp.send_to(&response.to_vec().unwrap(), from).await.unwrap();
            }
        });
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = tcp.accept().await {
                while let Ok(length) = stream.read_u16().await {
                    let mut query = vec![0; length.into()];
                    stream.read_exact(&mut query).await.unwrap();
                    let response = respond(&query).to_vec().unwrap();
                    stream.write_u16(response.len() as u16).await.unwrap();
                    stream.write_all(&response).await.unwrap();
                }
            }
        });
        ports
    }

    #[tokio::test]
    async fn lookup_uses_search_domains_and_falls_back_to_tcp() {
        let (udp, tcp) = serve().await;
        let (mut config, options) = parse(b"search cluster.local\r\noptions ndots:5 timeout:30").unwrap();
        let [server] = &mut config.name_servers[..] else { panic!("expected only the default server") };
        assert_eq!(server.ip.to_string(), "127.0.0.1");
        for connection in &mut server.connections {
            connection.port = if matches!(connection.protocol, ProtocolConfig::Udp) { udp } else { tcp };
        }
        let resolver = Resolver::new((config, options)).unwrap();
        assert_eq!(resolver.srv("missing.test").await.unwrap_err().to_string(), "lookup missing.test: no such host");
        let record = |priority, target: &str| Record { priority, target: target.to_owned(), port: 2380 };
        assert_eq!(
            resolver.srv("_etcd-server._tcp.a_b").await.unwrap(),
            [record(1, "m1.test."), record(2, "m0.test.")]
        );
    }
}
