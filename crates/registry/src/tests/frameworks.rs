//! The records that go-zero 1.11 and Kitex's `registry-etcd` 0.3 write.

use crate::{Exposure, Instance, RecordFormat, SkipReason};

const ENDPOINT_RECORD: &str = r#"{"Op":0,"Addr":"10.0.0.7:80","Metadata":null}"#;

fn read(format: RecordFormat, suffix: &str, value: &str) -> Result<Instance, SkipReason> {
    Exposure { prefix: "apps/web/".into(), format: Some(format) }.instance("web", suffix.as_bytes(), value.as_bytes())
}

fn kitex(address: &str, weight: &str, tags: &str) -> String {
    format!(r#"{{"network":"tcp","address":"{address}","weight":{weight},"tags":{tags}}}"#)
}

#[test]
fn the_stored_exposure_is_stable() {
    for (json, format) in [
        (r#"{"prefix":"a/"}"#, None),
        (r#"{"prefix":"a/","format":"address"}"#, Some(RecordFormat::Address)),
        (r#"{"prefix":"a/","format":"kitex"}"#, Some(RecordFormat::Kitex)),
    ] {
        let exposure = Exposure { prefix: "a/".into(), format };
        assert_eq!(exposure.encode(), json);
        assert_eq!(Exposure::decode(json.as_bytes()), Some(exposure));
    }
    for invalid in [r#"{"prefix":""}"#, r#"{"prefix":"a","format":"kitex"}"#, r#"{"prefix":"a/","format":"other"}"#] {
        assert_eq!(Exposure::decode(invalid.as_bytes()), None, "{invalid}");
    }
}

#[test]
fn only_a_bare_address_has_the_format_address() {
    for address in ["10.0.0.7:8080", "[2001:db8::7]:8080", "order-0.order:8080"] {
        let instance = read(RecordFormat::Address, "7587889", address).unwrap();
        assert_eq!((&*instance.id, &*instance.address(), instance.weight), ("7587889", address, 1));
    }
    for other in ["", "10.0.0.7", ":80", "a:80\n", "a:80,b:80", "http://a:80", "u:p@a:80", "12:30", ENDPOINT_RECORD] {
        assert_eq!(read(RecordFormat::Address, "1", other), Err(SkipReason::NotAddress), "{other}");
    }
    for unreachable in ["0.0.0.0:80", "[::]:80", "a:0"] {
        assert_eq!(read(RecordFormat::Address, "1", unreachable), Err(SkipReason::Unreachable), "{unreachable}");
    }
    assert_eq!(read(RecordFormat::Address, "v2/1", "a:80"), Err(SkipReason::Nested));
    assert_eq!(read(RecordFormat::Address, "", "a:80"), Err(SkipReason::InvalidId));
}

#[test]
fn a_kitex_record_has_the_weight_that_its_clients_use() {
    for (written, used) in [("3", 3), ("0", 10), ("-1", 10), ("null", 10), ("5000000000", u32::MAX)] {
        let instance = read(RecordFormat::Kitex, "a:80", &kitex("a:80", written, r#"{"idc":"eu"}"#)).unwrap();
        assert_eq!((instance.weight, &*instance.meta), (used, &[("idc".into(), "eu".into())][..]));
    }

    let socket = r#"{"network":"unix","address":"a:80","weight":10,"tags":null}"#;
    let settings = r#"{"address":"db:5432","password":"secret"}"#;
    for other in [socket, settings, "a:80", ENDPOINT_RECORD, &kitex("a", "1", "null"), &kitex("a:80", "\"1\"", "null")]
    {
        assert_eq!(read(RecordFormat::Kitex, "a:80", other), Err(SkipReason::NotKitex), "{other}");
    }
    let large = kitex("a:80", "1", &format!(r#"{{"text":"{}"}}"#, "x".repeat(40_000)));
    assert_eq!(read(RecordFormat::Kitex, "a:80", &large), Err(SkipReason::TooLarge));
}
