//! DNS over real sockets. The crate `conclave-dns` tests the contents of the zone.

use std::{
    io::{Read, Write},
    net::{TcpStream, UdpSocket},
    time::{Duration, Instant},
};

use anyhow::Result;
use conclave_client::Record;
use conclave_tests::{
    client::{TIMEOUT, connect_tcp},
    cluster::Cluster,
    consul::{Ports, address_query},
    drop_in::retry_until_ok,
    process::{Kind, Options, Server, free_ports},
};
use futures::{StreamExt, TryStreamExt, stream};

use super::{Member, dig, expect_dig};

const NOERROR: u8 = 0;
const FORMERR: u8 = 1;

#[test]
fn dig_retries_a_truncated_answer_over_tcp() -> Result<()> {
    let member = Member::start(&["--dns-domain=sd.test.", "--dns-ttl=7s", "--dns-max-answers=0", "--datacenter=eu"])?;
    for host in 1..=40 {
        member.register("web", &format!("127.0.1.{host}"))?;
    }
    for (arguments, expected) in [
        ("web.service.eu.sd.test", "flags: qr aa rd; QUERY: 1, ANSWER: 40,"),
        ("web.service.sd.test +noedns +ignore", "flags: qr aa tc rd;"),
        ("web.service.sd.test SRV", "ANSWER: 40, AUTHORITY: 0, ADDITIONAL: 41"),
        ("web.service.sd.test AAAA", "7\tIN\tSOA"),
        ("web.service.sd.test +edns=1 +noednsneg", "status: BADVERS"),
        ("db.service.sd.test +tcp", "status: NXDOMAIN"),
        ("web.service.conclave", "status: REFUSED"),
    ] {
        expect_dig(member.ports.dns, arguments, expected)?;
    }
    member.wait_for_metric("conclave_dns_truncated_total", 2.0)
}

#[test]
fn a_wildcard_listener_responds_from_the_queried_address_to_allowed_sources() -> Result<()> {
    let port = free_ports()?.0.port();
    let _member = Member::start(&[&format!("--listen-dns=0.0.0.0:{port}"), "--dns-allow=127.0.0.1/32"])?;
    let server = ([127, 0, 0, 5], port).into();
    for transport in ["+notcp", "+tcp"] {
        assert_eq!(dig(server, &format!("-b 127.0.0.1 ns.conclave +short {transport}"))?, "127.0.0.5\n");
    }
    assert!(dig(server, "-b 127.0.0.2 ns.conclave +tcp").is_err());
    expect_dig(server, "-b 127.0.0.2 ns.conclave", "status: REFUSED")
}

#[test]
fn malformed_messages_do_not_disturb_later_queries() -> Result<()> {
    let member = Member::start(&[])?;
    member.register("web", "127.0.0.2")?;
    let (valid, mut response) = (address_query("web"), [0; 512]);
    let pointer_loop = [&valid[..12], b"\xc0\x0c\0\x01\0\x01"].concat();
    let answered = [(&valid[..20], FORMERR), (&pointer_loop, FORMERR), (&[0; 9000], FORMERR), (&valid, NOERROR)];

    let udp = UdpSocket::bind("127.0.0.1:0")?;
    udp.set_read_timeout(Some(TIMEOUT))?;
    for ignored in [&[][..], &valid[..11], &[0xff; 40]] {
        udp.send_to(ignored, member.ports.dns)?;
    }
    for (request, code) in answered {
        udp.send_to(request, member.ports.dns)?;
        udp.recv(&mut response)?;
        assert_eq!(response[3] & 0xf, code);
    }

    let mut unfinished = TcpStream::connect(member.ports.dns)?;
    unfinished.write_all(&[0, 40, 0])?;
    let mut tcp = connect_tcp(member.ports.dns, TIMEOUT)?;
    tcp.write_all(&answered.map(|(request, _)| [&(request.len() as u16).to_be_bytes(), request].concat()).concat())?;
    for (_, code) in answered {
        let mut length = [0; 2];
        tcp.read_exact(&mut length)?;
        tcp.read_exact(&mut response[..u16::from_be_bytes(length).into()])?;
        assert_eq!(response[3] & 0xf, code);
    }
    Ok(())
}

#[test]
fn invalid_settings_stop_the_member_and_name_the_flag() -> Result<()> {
    let taken = UdpSocket::bind(free_ports()?.0)?;
    for (flag, value) in [
        ("--listen-dns", &*taken.local_addr()?.to_string()),
        ("--listen-dns", "8600"),
        ("--listen-dns", "udp://127.0.0.1:8600"),
        ("--dns-domain", "a..b"),
        ("--dns-ttl", "500ms"),
        ("--dns-allow", "127.0.0.0/33"),
        ("--dns-allow", ""),
        ("--datacenter", "eu.west"),
    ] {
        let options = Options { flags: vec![format!("{flag}={value}")], ..Options::default() };
        let log = Server::spawn(Kind::Conclave, &options)?.final_log()?;
        assert!(log.contains(flag), "{flag}={value}: {log}");
    }
    Ok(())
}

#[test]
fn host_names_and_members_resolve() -> Result<()> {
    let member = Member::start(&["--dns-resolve-hosts"])?;
    member.register("db", "localhost")?;
    expect_dig(member.ports.dns, "+short db.service.conclave", "localhost.\n127.0.0.1")?;
    expect_dig(member.ports.dns, "+short consul.service.conclave", "127.0.0.1")
}

#[tokio::test]
async fn a_restarted_member_answers_only_once_it_has_its_catalog() -> Result<()> {
    let ports = Ports::free()?;
    let mut cluster = Cluster::unproxied(Kind::Conclave, 1, ports.flags())?;
    let client = conclave_client::Options::new(cluster.urls()).deadline(TIMEOUT).connect().await?;
    // These take much longer to load than the pause between two queries.
    let puts = stream::iter(0..10_000).map(|n| client.put(format!("web-{n}/a"), Record::new("127.0.0.2:80").encode()));
    puts.buffer_unordered(256).try_collect::<Vec<_>>().await?;

    cluster.kill(0)?;
    cluster.spawn(0)?;
    let udp = UdpSocket::bind("127.0.0.1:0")?;
    udp.set_read_timeout(Some(Duration::from_millis(1)))?;
    let mut response = [0; 512];
    retry_until_ok(|| {
        udp.send_to(&address_query("web-9999"), ports.dns)?;
        Ok(udp.recv(&mut response)?)
    })?;

    assert_eq!(response[3] & 0xf, NOERROR);
    assert_eq!(response[6..8], [0, 1], "the number of answers");
    Ok(())
}

#[tokio::test]
async fn a_member_without_a_leader_answers_late_and_forbids_caching() -> Result<()> {
    let ports = Ports::free()?;
    let mut cluster = Cluster::plan(Kind::Conclave, 2, 1)?;
    cluster.members[0].flags = ports.flags();
    cluster.resume(0..2).await?;
    cluster.run_conclavectl(0, &["service", "register", "web", "127.0.0.2:80", "--detach"])?;
    let wait_for_ttl = |ttl: u32| {
        retry_until_ok(|| {
            expect_dig(ports.dns, "web.service.conclave", &format!("\t{ttl}\tIN\tA\t127.0.0.2"))?;
            expect_dig(ports.dns, "db.service.conclave +tcp", &format!("\t{ttl}\tIN\tSOA"))
        })
    };
    wait_for_ttl(1)?;

    cluster.kill(1)?;
    wait_for_ttl(0)?;
    let udp = UdpSocket::bind("127.0.0.1:0")?;
    udp.set_read_timeout(Some(TIMEOUT))?;
    let asked_at = Instant::now();
    udp.send_to(&address_query("web"), ports.dns)?;
    udp.recv(&mut [0; 512])?;
    assert!(asked_at.elapsed() >= Duration::from_millis(100));

    cluster.resume(0..2).await?;
    wait_for_ttl(1)
}
