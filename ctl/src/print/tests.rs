use std::time::Duration;

use super::*;

#[test]
fn quoting_matches_go() {
    assert_eq!(quote(b"a\"b\\\n\x00\x7f\xff"), r#""a\"b\\\n\x00\x7f\xff""#);
    assert_eq!(quote("é€😀'".as_bytes()), "\"é€😀'\"");
    assert_eq!(quote("\u{200b}\u{e000}".as_bytes()), r#""\u200b\ue000""#);
}

#[test]
fn unprintable_values_are_quoted() {
    for (bytes, text) in [(&b"a b"[..], "a b"), (b"", "\"\""), (b"a\n", r#""a\n""#), (b"\xff", r#""\xff""#)] {
        assert_eq!(display(bytes, false), text);
    }
    assert_eq!(display(b"a\n", true), r"\x61\x0a");
}

#[test]
fn durations_match_go() {
    for (nanos, text) in [
        (0, "0s"),
        (999, "999ns"),
        (1_500, "1.5µs"),
        (2_345_678, "2.345678ms"),
        (1_000_000_000, "1s"),
        (1_050_000_000, "1.05s"),
        (61_000_000_000, "1m1s"),
        (3_600_000_000_000, "1h0m0s"),
    ] {
        assert_eq!(duration(Duration::from_nanos(nanos)), text);
    }
}

#[test]
fn sizes_match_go_humanize() {
    for (bytes, text) in [(0, "0 B"), (9, "9 B"), (20_480, "20 kB"), (2_147_483_648, "2.1 GB"), (999_999, "1000 kB")] {
        assert_eq!(humanize(bytes), text);
    }
}

#[test]
fn json_matches_go() {
    let kv = conclave_wire::mvccpb::KeyValue { key: "<k>".into(), value: "v".into(), ..Default::default() };
    let response = pb::RangeResponse { kvs: vec![kv], count: 1, ..Default::default() };
    let mut out = Vec::new();
    json::write(&message::json(false, &Printable::Get(response)), &mut out);
    assert_eq!(String::from_utf8_lossy(&out), "{\"kvs\":[{\"key\":\"PGs+\",\"value\":\"dg==\"}],\"count\":1}\n");
    let mut out = Vec::new();
    json::write(&json::Json::Text("<&>\u{1}\u{2028}".to_owned()), &mut out);
    assert_eq!(String::from_utf8_lossy(&out), "\"\\u003c\\u0026\\u003e\\u0001\\u2028\"\n");
}

#[test]
fn tables_match_tablewriter() {
    let table = draw(&["ID", "LONG NAME"], &[vec!["8e9e".to_owned(), "x".to_owned()]]);
    let expected = "\
┌──────┬───────────┐
│  ID  │ LONG NAME │
├──────┼───────────┤
│ 8e9e │         x │
└──────┴───────────┘
";
    assert_eq!(table, expected);
}
