//! A minimal DNS client for SRV records, which the system resolver does not provide.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UdpSocket},
    time::timeout,
};

/// The defaults of resolv.conf(5): the query timeout, attempts per server, and maximum servers.
const PATIENCE: Duration = Duration::from_secs(5);
const ATTEMPTS: usize = 2;
const MOST_SERVERS: usize = 3;
/// Maximum records read from one response. A cluster has far fewer members.
pub(super) const MOST_RECORDS: usize = 256;

const SRV: u16 = 33;
const INTERNET: u16 = 1;
const HEADER: usize = 12;
const TRUNCATED: u16 = 0x0200;
const NO_SUCH_NAME: u16 = 3;

/// An SRV record (RFC 2782).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Record {
    pub(super) priority: u16,
    pub(super) target: String,
    pub(super) port: u16,
}

/// The name servers and search domains.
#[derive(Debug, Default)]
pub(super) struct Resolver {
    pub(super) servers: Vec<SocketAddr>,
    pub(super) search: Vec<String>,
}

impl Resolver {
    /// Reads the system's configuration.
    pub(super) fn of_the_system() -> Self {
        Self::parse(&std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default())
    }

    pub(super) fn parse(text: &str) -> Self {
        let mut resolver = Self::default();
        for line in text.lines() {
            let mut words = line.split_whitespace();
            match words.next() {
                Some("nameserver") => {
                    let address = words.next().and_then(|word| word.parse::<IpAddr>().ok());
                    resolver.servers.extend(address.map(|address| SocketAddr::from((address, 53))));
                }
                Some("search" | "domain") => resolver.search = words.map(str::to_owned).collect(),
                _ => {}
            }
        }
        resolver.servers.truncate(MOST_SERVERS);
        if resolver.servers.is_empty() {
            resolver.servers.push(SocketAddr::from(([127, 0, 0, 1], 53)));
        }
        resolver
    }

    /// Looks up the SRV records of `name`, sorted by priority.
    pub(super) async fn srv(&self, name: &str) -> Result<Vec<Record>, String> {
        let names = std::iter::once(name.to_owned()).chain(self.search.iter().map(|domain| format!("{name}.{domain}")));
        for name in names {
            if let Some(mut records) = self.ask(&name).await? {
                records.sort();
                return Ok(records);
            }
        }
        Err(format!("lookup {name}: no such host"))
    }

    /// Returns `None` if the name does not exist.
    async fn ask(&self, name: &str) -> Result<Option<Vec<Record>>, String> {
        let id = rand::random();
        let question = question(name, id).ok_or_else(|| format!("lookup {name}: invalid domain name"))?;
        let mut last = String::new();
        for server in self.servers.iter().cycle().take(self.servers.len() * ATTEMPTS) {
            let answer = match timeout(PATIENCE, exchange(*server, &question)).await {
                Ok(Ok(answer)) => answer,
                Ok(Err(error)) => {
                    last = format!("lookup {name} on {server}: {error}");
                    continue;
                }
                Err(_) => {
                    last = format!("lookup {name} on {server}: i/o timeout");
                    continue;
                }
            };
            match parse(&answer, id) {
                Some(Answer::Records(records)) => return Ok(Some(records)),
                Some(Answer::NoSuchName) => return Ok(None),
                Some(Answer::Failed(code)) => {
                    last = format!("lookup {name} on {server}: server misbehaving (code {code})")
                }
                None => last = format!("lookup {name} on {server}: cannot unmarshal DNS message"),
            }
        }
        Err(last)
    }
}

/// Queries over UDP, and retries over TCP if the response is truncated.
async fn exchange(server: SocketAddr, question: &[u8]) -> io::Result<Vec<u8>> {
    let local: SocketAddr = if server.is_ipv4() { ([0; 4], 0).into() } else { ([0_u16; 8], 0).into() };
    let socket = UdpSocket::bind(local).await?;
    socket.connect(server).await?;
    socket.send(question).await?;
    let mut answer = vec![0; 4096];
    loop {
        let length = socket.recv(&mut answer).await?;
        // Ignore responses with another ID, which may be spoofed.
        if length >= HEADER && answer[..2] == question[..2] {
            answer.truncate(length);
            break;
        }
    }
    if short(&answer, 2).is_none_or(|flags| flags & TRUNCATED == 0) {
        return Ok(answer);
    }
    let mut stream = TcpStream::connect(server).await?;
    let length = u16::try_from(question.len()).expect("a name has 255 bytes at most");
    stream.write_all(&[&length.to_be_bytes()[..], question].concat()).await?;
    let length = stream.read_u16().await?;
    let mut answer = vec![0; usize::from(length)];
    stream.read_exact(&mut answer).await?;
    Ok(answer)
}

/// Encodes a query. Returns `None` if a label is empty, or a label or the name is too long.
fn question(name: &str, id: u16) -> Option<Vec<u8>> {
    // One question, with the recursion desired flag.
    let mut message = [&id.to_be_bytes()[..], &[1, 0, 0, 1, 0, 0, 0, 0, 0, 0]].concat();
    for label in name.trim_end_matches('.').split('.') {
        let length = u8::try_from(label.len()).ok().filter(|length| (1..=63).contains(length))?;
        message.push(length);
        message.extend_from_slice(label.as_bytes());
    }
    message.push(0);
    message.extend_from_slice(&[SRV.to_be_bytes(), INTERNET.to_be_bytes()].concat());
    (message.len() <= HEADER + 255 + 4).then_some(message)
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Records(Vec<Record>),
    NoSuchName,
    Failed(u16),
}

pub(super) fn parse(message: &[u8], id: u16) -> Option<Answer> {
    let flags = short(message, 2)?;
    if short(message, 0)? != id || flags & 0x8000 == 0 {
        return None;
    }
    match flags & 0xf {
        0 => {}
        NO_SUCH_NAME => return Some(Answer::NoSuchName),
        code => return Some(Answer::Failed(code)),
    }
    let mut at = HEADER;
    for _ in 0..short(message, 4)? {
        at = name(message, at)?.1 + 4;
    }
    let mut records = Vec::new();
    for _ in 0..short(message, 6)? {
        let (_, after) = name(message, at)?;
        let (kind, length) = (short(message, after)?, short(message, after + 8)?);
        let data = after + 10;
        if kind == SRV && records.len() < MOST_RECORDS {
            let (target, _) = name(message, data + 6)?;
            records.push(Record { priority: short(message, data)?, port: short(message, data + 4)?, target });
        }
        at = data + usize::from(length);
    }
    Some(Answer::Records(records))
}

fn short(message: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_be_bytes(message.get(at..at + 2)?.try_into().ok()?))
}

/// Parses a name and returns it with its end offset. Only backward pointers are allowed, which with the length limit
/// ensures termination.
fn name(message: &[u8], mut at: usize) -> Option<(String, usize)> {
    let (mut text, mut end) = (String::new(), None);
    loop {
        let length = *message.get(at)?;
        match length {
            0 => return Some((text, end.unwrap_or(at + 1))),
            1..=63 => {
                let label = message.get(at + 1..at + 1 + usize::from(length))?;
                if !text.is_empty() {
                    text.push('.');
                }
                text.push_str(std::str::from_utf8(label).ok()?);
                at += 1 + usize::from(length);
            }
            192.. => {
                let to = usize::from(short(message, at)? & 0x3fff);
                end = end.or(Some(at + 2));
                if to >= at {
                    return None;
                }
                at = to;
            }
            _ => return None,
        }
        if text.len() > 255 {
            return None;
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use rand::{RngExt, SeedableRng};
    use rand_chacha::ChaCha8Rng;

    use super::*;

    /// Builds a response with two records that use name compression.
    fn answer(id: u16) -> Vec<u8> {
        let mut message = question("_etcd-server._tcp.a.test", id).unwrap();
        message[2..4].copy_from_slice(&[0x81, 0x80]);
        message[7] = 2;
        // "a.test" starts after the header and two labels.
        let domain = u16::try_from(HEADER + 13 + 5).unwrap() | 0xc000;
        for (priority, port, host) in [(2, 2381, "m1"), (1, 2380, "m0")] {
            let data =
                [&[0, priority, 0, 0][..], &u16::to_be_bytes(port), &[2], host.as_bytes(), &domain.to_be_bytes()]
                    .concat();
            message.extend_from_slice(&[0xc0, 12, 0, 33, 0, 1, 0, 0, 0, 9, 0, u8::try_from(data.len()).unwrap()]);
            message.extend_from_slice(&data);
        }
        message
    }

    #[test]
    fn srv_records_are_parsed() {
        let record = |priority, port, target: &str| Record { priority, port, target: target.to_owned() };
        let expected = vec![record(2, 2381, "m1.a.test"), record(1, 2380, "m0.a.test")];
        assert_eq!(parse(&answer(7), 7), Some(Answer::Records(expected)));
        assert_eq!(parse(&answer(7), 8), None, "somebody else's");
        let mut none = answer(7);
        none[3] = 0x83;
        assert_eq!(parse(&none, 7), Some(Answer::NoSuchName));
        assert_eq!(question(&"a".repeat(64), 1), None);
        assert_eq!(question("a..b", 1), None);
    }

    #[test]
    fn corrupt_responses_do_not_panic() {
        let mut random = ChaCha8Rng::seed_from_u64(3);
        let mut read = 0;
        for _ in 0..100_000 {
            let mut message = answer(7);
            for _ in 0..random.random_range(1..6) {
                let at = random.random_range(2..message.len());
                message[at] = random.random();
            }
            message.truncate(random.random_range(0..=message.len()));
            read += u32::from(parse(&message, 7).is_some());
        }
        assert!(read > 100, "{read}");
    }

    #[test]
    fn resolv_conf_is_parsed() {
        let resolver =
            Resolver::parse("# x\nsearch a.b c\nnameserver 1.2.3.4\nnameserver ::1\nnameserver x\noptions ndots:5\n");
        assert_eq!(resolver.servers, ["1.2.3.4:53".parse().unwrap(), "[::1]:53".parse().unwrap()]);
        assert_eq!(resolver.search, ["a.b", "c"]);
        assert_eq!(Resolver::parse("").servers, ["127.0.0.1:53".parse().unwrap()]);
    }

    #[test]
    fn lookups_use_search_domains() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            let resolver = Resolver { servers: vec![server.local_addr().unwrap()], search: vec!["test".to_owned()] };
            let serve = async {
                // The name exists only with the search domain appended.
                for found in [false, true] {
                    let mut asked = [0; 512];
                    let (length, from) = server.recv_from(&mut asked).await.unwrap();
                    let id = short(&asked, 0).unwrap();
                    let mut reply = answer(id);
                    if !found {
                        assert!(!asked[..length].ends_with(b"\x04test\0\0\x21\0\x01"));
                        reply[3] = 0x83;
                    }
                    server.send_to(&reply, from).await.unwrap();
                }
            };
            let (records, ()) = tokio::join!(resolver.srv("_etcd-server._tcp.a"), serve);
            assert_eq!(records.unwrap()[0].target, "m0.a.test");
        });
    }
}
