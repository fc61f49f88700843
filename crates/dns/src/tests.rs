use hickory_proto::{
    op::{Edns, Message, MessageType, OpCode, Query, ResponseCode},
    rr::{
        DNSClass, Name, Record,
        RecordType::{self, A, AAAA, ANY, AXFR, NS, PTR, SOA, SRV, TXT},
    },
};
use rand::{RngExt, SeedableRng, rngs::StdRng};

use crate::{
    Domain,
    Transport::{self, Tcp, Udp},
    fuzzing,
    targets::Weighted,
};

fn request(name: &str, kind: RecordType) -> Message {
    let mut message = Message::new(9, MessageType::Query, OpCode::Query);
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    message
}

fn with_edns(mut message: Message, size: u16, version: u8) -> Message {
    message.edns.insert(Edns::new()).set_max_payload(size).set_version(version);
    message
}

fn exchange(request: &Message, transport: Transport) -> (Message, usize) {
    let bytes = fuzzing::respond(&request.to_vec().unwrap(), transport).unwrap();
    (Message::from_vec(&bytes).unwrap(), bytes.len())
}

fn resolve(name: &str, kind: RecordType) -> Message {
    exchange(&request(&format!("{name}conclave."), kind), Udp).0
}

fn data(records: &[Record]) -> Vec<String> {
    let mut data: Vec<_> = records.iter().map(|record| record.data.to_string()).collect();
    data.sort();
    data
}

#[test]
fn every_form_of_name_resolves() {
    for (name, kind, expected) in [
        ("web.service.", A, "192.0.2.1"),
        ("wEb.SERVICE.Dc1.", A, "192.0.2.1"),
        ("web.service.", AAAA, "2001:db8::1"),
        ("v1.2.web.service.", A, "192.0.2.1"),
        ("blue.web.service.", SRV, "1 65535 80 c0000201.addr.conclave."),
        ("_web._blue.service.", SRV, "1 65535 80 c0000201.addr.conclave."),
        ("_named._tcp.", SRV, "1 1 80 db.example."),
        ("_jobs.service.", A, "192.0.2.8"),
        ("__jobs._tcp.service.", A, "192.0.2.8"),
        ("named.service.", A, "db.example."),
        ("api.v1.service.", A, "192.0.2.5"),
        ("C0000201.addr.", A, "192.0.2.1"),
        ("20010db8000000000000000000000001.addr.dc1.", AAAA, "2001:db8::1"),
        ("", NS, "ns.conclave."),
        ("ns.", A, "127.0.0.1"),
        ("db.rack.node.dc1.", TXT, "os=linux"),
        ("192.0.2.4.node.", A, "192.0.2.4"),
        ("loop.service.", A, "loop.service.conclave."),
    ] {
        let response = resolve(name, kind);
        assert_eq!(data(&response.answers), [expected], "{name} {kind}");
        assert_eq!(response.queries[0].name.to_ascii(), format!("{name}conclave."), "the case is kept");
        assert!(response.metadata.authoritative && !response.metadata.recursion_available);
    }
}

#[test]
fn any_gets_the_addresses_of_both_families() {
    assert_eq!(data(&resolve("web.service.", ANY).answers), ["192.0.2.1", "2001:db8::1"]);
    assert_eq!(data(&resolve("proxied.service.", ANY).answers), ["192.0.2.5", "api.v1.service.conclave."]);
    assert_eq!(resolve("huge.service.", ANY).answers.len(), 8);
    assert_eq!(resolve("down.service.", ANY).answers.len(), 0);
}

#[test]
fn srv_lists_each_healthy_endpoint_and_each_address_once() {
    let response = resolve("_web._tcp.service.", SRV);
    assert_eq!(response.answers.len(), 4);
    assert_eq!(data(&response.additionals), ["192.0.2.1", "2001:db8::1"]);
}

#[test]
fn nxdomain_is_only_for_names_with_nothing_below_them() {
    let empty = [
        "",
        "rack.node.",
        "service.",
        "dc1.",
        "addr.",
        "_tcp.service.",
        "_nodes.service.",
        "v1.service.",
        "down.service.",
        "red.web.service.",
    ];
    let missing = [
        "x.",
        "192.0.2.6.node.",
        "x.node.",
        "__nodes._tcp.",
        "x.service.",
        "web.service.dc2.",
        "0.addr.",
        "_x._tcp.",
        "secret.v2.service.",
        "v2.service.",
    ];
    let cases = (empty.map(|name| (name, A, ResponseCode::NoError)).into_iter())
        .chain([AAAA, TXT, SOA].map(|kind| ("ten.service.", kind, ResponseCode::NoError)))
        .chain(missing.map(|name| (name, A, ResponseCode::NXDomain)));
    for (name, kind, code) in cases {
        let response = resolve(name, kind);
        assert_eq!((response.metadata.response_code, response.answers.len()), (code, 0), "{name} {kind}");
        assert_eq!(data(&response.authorities), ["ns.conclave. hostmaster.conclave. 7 3600 600 86400 5"]);
    }
}

#[test]
fn only_missing_answers_over_udp_set_the_truncation_bit() {
    let ten = resolve("ten.service.", SRV);
    assert!(ten.answers.len() == 10 && ten.additionals.len() < 10 && !ten.metadata.truncation, "{ten}");
    let sampled = resolve("huge.service.", A);
    assert!(sampled.answers.len() == 8 && !sampled.metadata.truncation, "{sampled}");
    let plain = request("huge.service.conclave.", SRV);
    let sized = |size| with_edns(plain.clone(), size, 0);
    for (request, transport, limit) in [
        (plain.clone(), Udp, 512),
        (sized(900), Udp, 900),
        (sized(4096), Udp, 4096),
        (sized(65_535), Udp, 8192),
        (sized(512), Tcp, 65_535),
    ] {
        let (response, size) = exchange(&request, transport);
        assert!((limit - 100..=limit).contains(&size), "{size} of {limit}");
        assert_eq!(response.metadata.truncation, transport == Udp);
        assert_eq!(response.edns.is_some(), request.edns.is_some());
    }
}

#[test]
fn unsupported_requests_get_the_matching_error() {
    let changed = |change: fn(&mut Message)| {
        let mut message = request("web.service.conclave.", A);
        change(&mut message);
        message
    };
    for (request, code) in [
        (request("example.", A), ResponseCode::Refused),
        (request(".", NS), ResponseCode::Refused),
        (request("conclave.", AXFR), ResponseCode::Refused),
        (changed(|message| message.queries[0].query_class = DNSClass::CH), ResponseCode::Refused),
        (changed(|message| message.metadata.op_code = OpCode::Update), ResponseCode::NotImp),
        (changed(|message| message.queries.clear()), ResponseCode::FormErr),
        (changed(|message| message.queries.push(Query::new())), ResponseCode::FormErr),
        (with_edns(request("conclave.", SOA), 512, 1), ResponseCode::BADVERS),
    ] {
        assert_eq!(u16::from(exchange(&request, Udp).0.metadata.response_code), u16::from(code), "{request}");
    }
}

#[test]
fn corrupt_queries_get_valid_responses() {
    let valid = with_edns(request("_web._blue.service.dc1.conclave.", SRV), 1232, 0).to_vec().unwrap();
    for position in 0..valid.len() {
        fuzzing::query(&valid[..position]);
        for byte in 0..=u8::MAX {
            fuzzing::query(&[&valid[..position], &[byte], &valid[position + 1..]].concat());
        }
    }
}

#[test]
fn the_first_address_follows_the_weights() {
    let weighted: Weighted<_> = [('a', 4), ('b', 2), ('c', 1), ('d', 0), ('a', 3)].into_iter().collect();
    let mut random = StdRng::seed_from_u64(1);
    for count in [1, 8] {
        let first = (0..10_000).filter(|_| weighted.sample(count, &mut random)[0].0 == 'a').count();
        assert!((6800..7200).contains(&first), "{first}");
    }
}

#[test]
fn a_few_addresses_of_many_take_a_few_random_numbers() {
    let weighted: Weighted<_> = (0..10_000).map(|value| (value, 1)).collect();
    let mut random = StdRng::seed_from_u64(1);
    assert_eq!(weighted.sample(8, &mut random).len(), 8);

    let next: u32 = random.random();
    let mut replay = StdRng::seed_from_u64(1);
    assert!((0..100).any(|_| replay.random::<u32>() == next));
}

#[test]
fn a_sample_of_many_addresses_is_complete_and_follows_the_weights() {
    // Most draws repeat the first value, so some samples are completed by ranking.
    let weighted: Weighted<_> = [(0, 300)].into_iter().chain((1..=100).map(|value| (value, 1))).collect();
    let mut random = StdRng::seed_from_u64(1);
    let mut first = 0;
    for _ in 0..4_000 {
        let mut sample = weighted.sample(8, &mut random);
        first += usize::from(sample[0].0 == 0);
        sample.sort();
        sample.dedup();
        assert_eq!(sample.len(), 8);
    }
    assert!((2880..3120).contains(&first), "{first}");
}

#[test]
fn invalid_domains_are_rejected() {
    assert!("SD.example.".parse::<Domain>().is_ok());
    for domain in ["", ".", "a..b", "a b", "*.a", &"a".repeat(64), &"a.".repeat(100)] {
        assert!(domain.parse::<Domain>().is_err(), "{domain}");
    }
}

#[test]
fn aliases_are_followed_within_the_zone() {
    let chain: Vec<_> = resolve("alias.service.", A).answers.iter().map(|record| record.data.to_string()).collect();
    assert_eq!(chain, ["db.rack.node.conclave.", "api.v1.service.conclave.", "192.0.2.5"]);
}

#[test]
fn an_srv_answer_has_the_addresses_of_named_targets() {
    assert_eq!(data(&resolve("proxied.service.", SRV).additionals), ["192.0.2.5"]);
}

#[test]
fn a_reverse_lookup_names_a_readable_node_or_service() {
    let ipv6 = format!("1.{}8.b.d.0.1.0.0.2.ip6.arpa.", "0.".repeat(23));
    for (name, expected) in [
        ("1.2.0.192.IN-ADDR.arpa.", Some("web.service.dc1.conclave.")),
        (ipv6.as_str(), Some("web.service.dc1.conclave.")),
        ("2.2.0.192.in-addr.arpa.", Some("gate.node.dc1.conclave.")),
        ("6.2.0.192.in-addr.arpa.", None),
        ("99.2.0.192.in-addr.arpa.", None),
        ("1.0.10.in-addr.arpa.", None),
    ] {
        let response = exchange(&request(name, PTR), Udp).0;
        assert_eq!(data(&response.answers), expected.as_slice(), "{name}");
        assert_eq!(response.metadata.response_code == ResponseCode::Refused, expected.is_none());
    }
}
