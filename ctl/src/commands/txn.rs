//! `txn`: reads a transaction from standard input in etcdctl's syntax, and sends it.
//!
//! The input is three lists, each ended by an empty line: the comparisons, the requests to run if they all hold, and
//! the requests to run otherwise. A request is written like a `get`, `put` or `del` command.

use std::io::{self, BufRead};

use bytes::Bytes;
use conclave_wire::etcdserverpb::{
    self as pb,
    compare::{CompareResult, CompareTarget, TargetUnion},
    kv_client::KvClient,
    request_op::Request,
};

use super::{del, get, put};
use crate::{
    cli::{Globals, Txn, TxnLine, TxnRequest, int64_in, read_line},
    client::{Repeat, max_input_bytes, rpc},
    failure::{Failure, code},
    input::{self, content, refuse_utf16, request_too_large},
    invocation::Invocation,
    print::{Printable, emit, quote},
    words,
};

/// A parsed line takes memory even if it is short, so it counts as at least this long.
const MIN_LINE_BYTES: u64 = 64;

pub(super) async fn run(globals: &Globals, args: &Txn) -> Result<(), Failure> {
    if !args.args.is_empty() {
        return Err(Failure::bad_args("txn command does not accept argument"));
    }

    let invocation = Invocation::new(globals)?;
    let prompt = |text: &str| if args.interactive { emit(format!("{text}\n").as_bytes()) } else { Ok(()) };
    let mut input = io::stdin().lock();
    let mut remaining_bytes = max_input_bytes(globals);
    prompt("compares:")?;
    let compare = read_list(&mut input, &mut remaining_bytes, compare)?;
    prompt("success requests (get, put, del):")?;
    let success = read_list(&mut input, &mut remaining_bytes, operation)?;
    prompt("failure requests (get, put, del):")?;
    let failure = read_list(&mut input, &mut remaining_bytes, operation)?;
    drop(input);

    let request = pb::TxnRequest { compare, success, failure };
    let is_read_only =
        |ops: &[pb::RequestOp]| ops.iter().all(|op| matches!(op.request, Some(Request::RequestRange(_))));
    let repeat =
        if is_read_only(&request.success) && is_read_only(&request.failure) { Repeat::Yes } else { Repeat::No };
    let response = rpc!(invocation.client(), repeat, KvClient.txn, request)?;
    invocation.print(&Printable::Txn(response))
}

fn invalid(text: impl Into<String>) -> Failure {
    Failure::new(code::INVALID_INPUT, text)
}

/// Parses each line with `parse`, up to the empty line that ends the list.
fn read_list<T>(
    stdin: &mut dyn BufRead,
    remaining_bytes: &mut u64,
    parse: impl Fn(&[u8]) -> Result<T, Failure>,
) -> Result<Vec<T>, Failure> {
    let mut found = Vec::new();
    loop {
        let line = match input::read_line(&mut *stdin, *remaining_bytes) {
            Err(error) if error.kind() == io::ErrorKind::FileTooLarge => return Err(request_too_large()),
            read => read.unwrap_or_default(),
        };
        *remaining_bytes = remaining_bytes.saturating_sub(MIN_LINE_BYTES.max(line.len() as u64));
        refuse_utf16(&line)?;
        // Input that ends before the empty line may have been cut off. Do not send a part of a transaction.
        if !line.ends_with(b"\n") {
            return Err(invalid("EOF").hint("Each of the three lists ends with an empty line, the last one too."));
        }
        let line = content(&line).trim_ascii();
        if line.is_empty() {
            return Ok(found);
        }
        found.push(parse(line)?);
    }
}

fn operation(line: &[u8]) -> Result<pb::RequestOp, Failure> {
    let text = String::from_utf8_lossy(line);
    let words = words::split(line)?;
    if words.len() < 2 {
        return Err(invalid(format!("invalid txn compare request: {text}")));
    }
    let parsed: TxnLine = read_line(&words).map_err(|_| invalid(format!("invalid txn request: {text}")))?;
    let request = match parsed.request {
        TxnRequest::Get(args) if args.at.is_some() => {
            return Err(invalid(format!("a transaction takes --rev, but not --at: {text}")));
        }
        TxnRequest::Get(args) => Request::RequestRange(get::request(args)?),
        // The standard input holds the transaction, and so no value.
        TxnRequest::Put(args) => Request::RequestPut(put::request(args, || Ok(Vec::new()))?),
        TxnRequest::Del(args) => Request::RequestDeleteRange(del::request(args)?),
    };
    Ok(pb::RequestOp { request: Some(request) })
}

/// `TARGET("KEY") OP "VALUE"`
fn compare(line: &[u8]) -> Result<pb::Compare, Failure> {
    let text = String::from_utf8_lossy(line);
    let Some(open) = line.iter().position(|byte| *byte == b'(') else {
        return Err(invalid(format!("malformed comparison: {text}")));
    };
    let target = String::from_utf8_lossy(&line[..open]).into_owned();
    let Operands { key, op, value } = match operands(&line[open + 1..]) {
        Ok(operands) => operands,
        Err(Operands { key, op, value }) => {
            let [key, value] = [key, value].map(|part| quote(&part));
            let op = String::from_utf8_lossy(&op).into_owned();
            return Err(invalid(format!("malformed comparison: {text}; got {target}({key}) {op} {value}"))
                .hint("A comparison is TARGET(\"KEY\") OP \"VALUE\", as in version(\"key\") = \"0\"."));
        }
    };

    let number = |radix| {
        let value = String::from_utf8_lossy(&value);
        int64_in(&value, radix).map_err(|_| invalid(format!("invalid txn compare request: {text}")))
    };
    let (target, union) = match target.as_str() {
        "ver" | "version" => (CompareTarget::Version, TargetUnion::Version(number(10)?)),
        "c" | "create" => (CompareTarget::Create, TargetUnion::CreateRevision(number(10)?)),
        "m" | "mod" => (CompareTarget::Mod, TargetUnion::ModRevision(number(10)?)),
        "val" | "value" => (CompareTarget::Value, TargetUnion::Value(Bytes::from(value.clone()))),
        "lease" => (CompareTarget::Lease, TargetUnion::Lease(number(16)?)),
        _ => return Err(invalid(format!("malformed comparison: {text} (unknown target {target})"))),
    };
    let result = match op.as_slice() {
        b"=" => CompareResult::Equal,
        b"!=" => CompareResult::NotEqual,
        b">" => CompareResult::Greater,
        b"<" => CompareResult::Less,
        _ => return Err(invalid(format!("malformed comparison: {text} (the operator must be =, !=, < or >)"))),
    };
    Ok(pb::Compare {
        result: result as i32,
        target: target as i32,
        key: Bytes::from(key),
        target_union: Some(union),
        range_end: Bytes::new(),
    })
}

#[derive(Default)]
struct Operands {
    key: Vec<u8>,
    op: Vec<u8>,
    value: Vec<u8>,
}

/// Parses the key, operator and value after the parenthesis. On error, returns the parts parsed so far.
fn operands(text: &[u8]) -> Result<Operands, Operands> {
    let mut parsed = Operands::default();
    let Some((key, length)) = words::quoted(text.trim_ascii_start()) else { return Err(parsed) };
    let rest = &text.trim_ascii_start()[length..];
    parsed.key = key;

    let Some(rest) = rest.strip_prefix(b")") else { return Err(parsed) };
    let rest = rest.trim_ascii_start();
    let length = rest.iter().position(u8::is_ascii_whitespace).unwrap_or(rest.len());
    parsed.op = rest[..length].to_vec();

    let Some((value, _)) = words::quoted(rest[length..].trim_ascii_start()) else { return Err(parsed) };
    Ok(Operands { value, ..parsed })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;

    #[test]
    fn comparisons_are_parsed() {
        let parsed = compare(br#"mod("key1") > "0""#).unwrap();
        assert_eq!((parsed.key.as_ref(), parsed.target_union), (&b"key1"[..], Some(TargetUnion::ModRevision(0))));
        assert_eq!(parsed.result, CompareResult::Greater as i32);
        let lease = compare(br#"lease("k") = "7b""#).unwrap();
        assert_eq!(lease.target_union, Some(TargetUnion::Lease(123)));
        for (line, error) in [
            (r#"mod "k" = "0""#, r#"malformed comparison: mod "k" = "0""#),
            (r#"mod("k") = 0"#, r#"malformed comparison: mod("k") = 0; got mod("k") = """#),
            (r#"age("k") = "0""#, r#"malformed comparison: age("k") = "0" (unknown target age)"#),
            (r#"mod("k") = "x""#, r#"invalid txn compare request: mod("k") = "x""#),
        ] {
            let failure = compare(line.as_bytes()).unwrap_err();
            assert_eq!((failure.code, failure.text()), (code::INVALID_INPUT, error));
        }
        assert!(compare(br#"mod("k") == "1""#).is_err());
    }

    #[test]
    fn an_unterminated_list_is_rejected() {
        assert_eq!(
            read_list(&mut &b"a\n b \n\nrest\n"[..], &mut 1_000, |line| Ok(line.to_vec())).unwrap(),
            [b"a".to_vec(), b"b".to_vec()]
        );
        assert!(read_list(&mut &b"a\n"[..], &mut 1_000, |line| Ok(line.to_vec())).is_err());
    }
}
