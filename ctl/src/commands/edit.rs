//! `edit`: opens a value in the user's editor, and writes it back unless the key has changed.

use std::{
    fs,
    io::{self, Write},
    path::Path,
};

use bytes::Bytes;
use conclave_wire::{
    etcdserverpb::{
        self as pb,
        compare::{CompareResult, CompareTarget, TargetUnion},
        kv_client::KvClient,
        request_op::Request,
    },
    mvccpb::KeyValue,
};
use tempfile::NamedTempFile;
use tokio::signal::unix::{SignalKind, signal};

use crate::{
    arguments::bytes,
    cli::{Edit, Globals},
    client::{Client, Repeat, rpc},
    failure::{Failure, code},
    invocation::Invocation,
    print::{Printable, display, emit},
};

/// Bytes on a line of the hexadecimal form.
const BYTES_PER_LINE: usize = 16;

pub(super) async fn run(globals: &Globals, args: Edit) -> Result<(), Failure> {
    let Ok([key]) = <[_; 1]>::try_from(args.args) else {
        return Err(Failure::bad_args("edit takes one argument: the key"));
    };

    let key = bytes(key);
    let invocation = Invocation::new(globals)?;
    let request = pb::RangeRequest { key: key.clone(), ..Default::default() };
    let old = rpc!(invocation.client(), Repeat::Yes, KvClient.range, request)?.kvs.into_iter().next();
    let value = old.as_ref().map(|kv| kv.value.clone()).unwrap_or_default();
    let form = if invocation.printer.hex { Form::Hex } else { Form::Text { last_byte: value.last().copied() } };
    let name = display(&key, false);
    let text = form.encode(&value).ok_or_else(|| {
        Failure::new(code::ERROR, format!("the value of {name} is not text")).hint("--hex edits it in hexadecimal.")
    })?;

    let file = create_temp_file(&key, &text)
        .map_err(|error| Failure::new(code::ERROR, format!("cannot create a temporary file: {error}")))?;
    let edited = async {
        run_editor(file.path())?;
        let written = fs::read(file.path())
            .map_err(|error| Failure::new(code::ERROR, format!("cannot read the edited file: {error}")))?;
        // Remove any byte order mark and CRLF line endings that the editor added.
        let written = crate::input::without_editor_additions(&text, &written);
        if written == text {
            return emit(b"Nothing was changed.\n");
        }
        let new = form
            .decode(written)
            .map_err(|reason| Failure::new(code::ERROR, format!("invalid hexadecimal: {reason}")))?;
        // Reconnect: the old connection may have closed during editing.
        let response = put(&mut invocation.client(), key, old.as_ref(), new).await?;
        invocation.print(&Printable::Put(response))
    };

    let Err(failure) = edited.await else { return Ok(()) };
    if fs::read(file.path()).is_ok_and(|written| written == text) {
        return Err(failure);
    }
    // Keep the user's edits if they could not be stored.
    Err(failure.hint(match file.keep() {
        Ok((_, path)) => format!("Your edit is saved in {}", path.display()),
        Err(error) => format!("Your edit could not be saved: {error}"),
    }))
}

/// Writes the value if the key is unchanged.
async fn put(
    client: &mut Client,
    key: Bytes,
    old: Option<&KeyValue>,
    value: Bytes,
) -> Result<pb::PutResponse, Failure> {
    let compare = pb::Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: key.clone(),
        range_end: Bytes::new(),
        // An absent key has revision 0.
        target_union: Some(TargetUnion::ModRevision(old.map_or(0, |kv| kv.mod_revision))),
    };
    // With `ignore_lease`, an existing key keeps its lease.
    let put = pb::PutRequest { key: key.clone(), value, ignore_lease: old.is_some(), ..Default::default() };
    let request = pb::TxnRequest {
        compare: vec![compare],
        success: vec![pb::RequestOp { request: Some(Request::RequestPut(put)) }],
        failure: Vec::new(),
    };
    let response = rpc!(client, by client.deadline(), Repeat::No, KvClient.txn, request)?;
    if response.succeeded {
        return Ok(pb::PutResponse { header: response.header, prev_kv: None });
    }
    let name = display(&key, false);
    Err(Failure::new(code::ERROR, format!("another client changed {name} during the edit: nothing was written"))
        .hint("Check the current value with `conclavectl history KEY`, then edit it again."))
}

/// How a value is represented in the file.
#[derive(Clone, Copy, Debug)]
enum Form {
    /// Editors add a final newline, which most values lack.
    Text {
        /// The end of the original value. Unless it is a newline, the file's final newline is not stored.
        last_byte: Option<u8>,
    },
    Hex,
}

impl Form {
    /// Returns `None` if the value cannot be represented in this form.
    fn encode(self, value: &[u8]) -> Option<Vec<u8>> {
        match self {
            Self::Text { last_byte } => {
                let text = std::str::from_utf8(value).ok().filter(|text| !text.contains('\0'))?;
                let end = if matches!(last_byte, None | Some(b'\n')) { "" } else { "\n" };
                Some(format!("{text}{end}").into_bytes())
            }
            Self::Hex => {
                let line = |line: &[u8]| line.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(" ");
                Some(value.chunks(BYTES_PER_LINE).map(|bytes| line(bytes) + "\n").collect::<String>().into_bytes())
            }
        }
    }

    fn decode(self, mut written: Vec<u8>) -> Result<Bytes, String> {
        match self {
            Self::Text { last_byte } => {
                if last_byte != Some(b'\n') && written.ends_with(b"\n") {
                    written.pop();
                    // An editor may write CRLF, but a CR that the value already had is data.
                    written.pop_if(|last| *last == b'\r' && last_byte != Some(b'\r'));
                }
                Ok(written.into())
            }
            Self::Hex => {
                written.retain(|byte| !byte.is_ascii_whitespace());
                let byte = |pair: &[u8]| {
                    let text = String::from_utf8_lossy(pair);
                    // `from_str_radix` alone would also accept a sign or a single digit.
                    let is_hex_pair = pair.len() == 2 && pair.iter().all(u8::is_ascii_hexdigit);
                    match u8::from_str_radix(&text, 16) {
                        Ok(byte) if is_hex_pair => Ok(byte),
                        _ => Err(format!("{text:?}")),
                    }
                };
                written.chunks(2).map(byte).collect()
            }
        }
    }
}

/// Creates a private temporary file, named so that editors can detect its type.
fn create_temp_file(key: &[u8], text: &[u8]) -> io::Result<NamedTempFile> {
    let last = String::from_utf8_lossy(key.rsplit(|byte| *byte == b'/').next().unwrap_or_default()).into_owned();
    let is_plain = last.len() <= 64 && last.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
    let suffix = if is_plain { format!("-{last}") } else { String::new() };
    let mut file = tempfile::Builder::new().prefix("conclavectl-").suffix(&suffix).tempfile()?;
    file.write_all(text)?;
    Ok(file)
}

/// Runs the editor and waits for it to exit.
fn run_editor(path: &Path) -> Result<(), Failure> {
    let env_var = |name| std::env::var(name).ok().filter(|value| !value.trim().is_empty());
    let editor = env_var("VISUAL").or_else(|| env_var("EDITOR")).unwrap_or_else(|| "vi".to_owned());
    // The variable may hold arguments, as in `code --wait`.
    let words = ["sh".into(), "-c".into(), format!("{editor} \"$1\"").into(), "sh".into(), path.into()];
    // Some editors use Ctrl-C as a command. The supervisor kills the editor if this process dies, so install a
    // handler that ignores the signal.
    let ended =
        signal(SignalKind::interrupt()).and_then(|_ignored| Ok(conclave_supervisor::run(&words, |_| {})?.status));
    match ended {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(Failure::new(code::ERROR, format!("the editor ended with {status}: nothing was written"))
            .hint(format!("The editor was `{editor}`; choose another with $VISUAL or $EDITOR."))),
        Err(error) => Err(Failure::new(code::ERROR, format!("cannot run the editor: {error}"))),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;

    #[test]
    fn text_keeps_its_trailing_newline_state() {
        for (value, in_file) in [("a", "a\n"), ("a\n", "a\n"), ("", ""), ("a\nb", "a\nb\n"), ("a\r", "a\r\n")] {
            let form = Form::Text { last_byte: value.bytes().next_back() };
            assert_eq!(form.encode(value.as_bytes()).unwrap(), in_file.as_bytes());
            assert_eq!(form.decode(in_file.as_bytes().to_vec()).unwrap(), value.as_bytes());
        }
        let form = Form::Text { last_byte: Some(b'a') };
        assert_eq!(form.decode(b"new\r\n".to_vec()).unwrap(), &b"new"[..]);
        assert_eq!(form.decode(b"new\n".to_vec()).unwrap(), &b"new"[..]);
        assert!(form.encode(b"\xff").is_none() && form.encode(b"a\0").is_none());
    }

    #[test]
    fn hex_round_trips() {
        let value: Vec<u8> = (0..=20).collect();
        let text = Form::Hex.encode(&value).unwrap();
        assert!(text.starts_with(b"00 01 02") && text.iter().filter(|byte| **byte == b'\n').count() == 2);
        assert_eq!(Form::Hex.decode(text).unwrap(), value);
        for broken in ["0", "0g", "00 +1"] {
            assert!(Form::Hex.decode(broken.into()).is_err(), "{broken}");
        }
    }

    #[test]
    fn files_are_named_as_the_last_part_of_the_key() {
        let named = |key: &str| create_temp_file(key.as_bytes(), b"x").unwrap().path().to_string_lossy().into_owned();
        assert!(named("/app/web.yaml").ends_with("-web.yaml") && !named("/a/b c").contains("b c"));
    }
}
