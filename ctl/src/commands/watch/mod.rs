//! `watch`: reads watch requests from the arguments, the environment or standard input.

mod watcher;

use std::{
    ffi::OsString,
    io::{self, BufRead},
    os::unix::ffi::OsStrExt,
    thread,
};

use conclave_supervisor::keep_reaping_orphans;
use tokio::sync::mpsc;

use self::watcher::{WatchCommand, WatchOptions};
use crate::{
    arguments::Span,
    cli::{Globals, Watch, WatchLine, read_line},
    failure::{Failure, code},
    invocation::Invocation,
    print::quote,
    words,
};

/// Capacity of the input queue. A script blocks when it is full.
const QUEUED_COMMANDS: usize = 16;

pub(super) async fn run(globals: &Globals, args: Watch) -> Result<(), Failure> {
    let environment = Environment::read()?;
    keep_reaping_orphans()?;
    if args.interactive {
        let invocation = Invocation::new(globals)?;
        let (commands, queue) = mpsc::channel(QUEUED_COMMANDS);
        thread::spawn(move || read_commands(&environment, &commands));
        return watcher::run_until_cancelled(&invocation, queue).await;
    }

    // etcdctl rejects a `--` with no command after it, which the parsed arguments do not show.
    let ends_with_separator = std::env::args_os().next_back().is_some_and(|last| last == "--");
    let options = watch_options(args, &environment, ends_with_separator).map_err(Failure::bad_args)?;
    let invocation = Invocation::new(globals)?;
    let (commands, queue) = mpsc::channel(1);
    commands.send(WatchCommand::Watch(Box::new(options))).await.expect("the queue has capacity for one request");
    drop(commands);
    watcher::run_until_cancelled(&invocation, queue).await?;
    Err(Failure::new(code::INTERRUPTED, "watch is canceled by the server"))
}

/// Environment variables that replace the arguments.
struct Environment {
    key: Option<OsString>,
    end: Option<OsString>,
}

impl Environment {
    fn read() -> Result<Self, Failure> {
        let variable = |name: &str| {
            ["CONCLAVECTL_", "ETCDCTL_"]
                .iter()
                .find_map(|prefix| std::env::var_os(format!("{prefix}{name}")).filter(|value| !value.is_empty()))
        };
        let key = variable("WATCH_KEY");
        let end = variable("WATCH_RANGE_END");
        if let (None, Some(end)) = (&key, &end) {
            let end = quote(end.as_bytes());
            return Err(Failure::bad_args(format!("ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END={end}")));
        }
        Ok(Self { key, end })
    }
}

/// Builds the watch options, validating as etcdctl does.
fn watch_options(
    args: Watch,
    environment: &Environment,
    ends_with_separator: bool,
) -> Result<WatchOptions, &'static str> {
    if ends_with_separator && args.exec.is_empty() {
        return Err("bad number of arguments (found separator --, but no commands)");
    }
    let mut words = args.args;
    if let Some(key) = &environment.key {
        if !words.is_empty() {
            return Err("bad number of arguments (found conflicting environment key)");
        }
        words = [Some(key.clone()), environment.end.clone()].into_iter().flatten().collect();
    }

    let (key, end) = match words.as_slice() {
        [key] => (key.clone(), None),
        [_, _] if args.prefix => return Err("`range_end` and `--prefix` are mutually exclusive"),
        [key, end] => (key.clone(), Some(end.clone())),
        _ => return Err("bad number of arguments"),
    };
    let span = if args.prefix { Span::Prefix } else { Span::Given };
    let (key, range_end) = span.range(key, end).map_err(|_| "bad number of arguments")?;
    Ok(WatchOptions {
        key,
        range_end,
        revision: args.rev,
        prev_kv: args.prev_kv,
        progress_notify: args.progress_notify,
        exec: args.exec,
    })
}

fn read_command(stdin: impl BufRead, environment: &Environment) -> Result<Option<WatchCommand>, Failure> {
    /// Two keys of the size of a request, with escapes.
    const MAX_LINE_BYTES: u64 = 16 << 20;

    let failure =
        |reason: &str| Failure::new(code::INVALID_INPUT, format!("error reading watch request line: {reason}"));
    let line = crate::input::read_line(stdin, MAX_LINE_BYTES).map_err(|error| failure(&error.to_string()))?;
    crate::input::refuse_utf16(&line)?;
    if !line.ends_with(b"\n") {
        return Err(failure("EOF"));
    }
    parse_command(crate::input::content(&line), environment)
}

/// Reads commands until EOF, which ends the program, as in etcdctl.
fn read_commands(environment: &Environment, commands: &mpsc::Sender<WatchCommand>) {
    let mut input = io::stdin().lock();
    loop {
        let command = match read_command(&mut input, environment) {
            Ok(Some(command)) => command,
            Ok(None) => continue,
            Err(failure) => WatchCommand::End(failure),
        };
        let last = matches!(command, WatchCommand::End(_));
        if commands.blocking_send(command).is_err() || last {
            return;
        }
    }
}

/// Parses a command. Returns `None` after printing a warning for an invalid one.
fn parse_command(line: &[u8], environment: &Environment) -> Result<Option<WatchCommand>, Failure> {
    let text = String::from_utf8_lossy(line).into_owned();
    let words = words::split(line)?;
    let Some(first) = words.first() else {
        eprintln!("Invalid command: {text} (watch and progress supported)");
        return Ok(None);
    };
    match first.as_bytes() {
        b"progress" => Ok(Some(WatchCommand::Progress)),
        b"watch" if words.len() < 2 && environment.key.is_none() => {
            eprintln!("Invalid command {text} (command type or key is not provided)");
            Ok(None)
        }
        b"watch" => {
            let ends_with_separator = words.last().is_some_and(|last| last == "--");
            let parsed: WatchLine = read_line(&words[1..]).map_err(|error| {
                let first = error.render().to_string().lines().next().unwrap_or_default().to_owned();
                Failure::bad_args(first.trim_start_matches("error: "))
            })?;
            let options = watch_options(parsed.watch, environment, ends_with_separator).map_err(Failure::bad_args)?;
            Ok(Some(WatchCommand::Watch(Box::new(options))))
        }
        _ => {
            eprintln!("Invalid command {text} (only support watch)");
            Ok(None)
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;

    const EMPTY_ENVIRONMENT: Environment = Environment { key: None, end: None };

    fn parse_options(line: &str, environment: &Environment) -> Result<WatchOptions, String> {
        match parse_command(line.as_bytes(), environment).map_err(|failure| failure.text().to_owned())? {
            Some(WatchCommand::Watch(options)) => Ok(*options),
            _ => panic!("no watch"),
        }
    }

    #[test]
    fn interactive_lines_are_parsed() {
        let options = parse_options("watch a --rev 7 --prev-kv", &EMPTY_ENVIRONMENT).unwrap();
        assert_eq!((options.key.as_ref(), options.range_end.len()), (&b"a"[..], 0));
        assert_eq!((options.revision, options.prev_kv), (7, true));
        let options = parse_options("watch a b -- echo -n x", &EMPTY_ENVIRONMENT).unwrap();
        assert_eq!((options.range_end.as_ref(), options.exec.len()), (&b"b"[..], 3));
        let options = parse_options("watch '' --prefix", &EMPTY_ENVIRONMENT).unwrap();
        assert_eq!((options.key.as_ref(), options.range_end.as_ref()), (&b"\0"[..], &b"\0"[..]));
        let rejected = |line| parse_options(line, &EMPTY_ENVIRONMENT).err().unwrap();
        assert_eq!(rejected("watch a --"), "bad number of arguments (found separator --, but no commands)");
        assert_eq!(rejected("watch a b --prefix"), "`range_end` and `--prefix` are mutually exclusive");
        assert!(
            parse_command(b"hum", &EMPTY_ENVIRONMENT).unwrap().is_none()
                && parse_command(b"", &EMPTY_ENVIRONMENT).unwrap().is_none()
        );
        assert!(matches!(parse_command(b"progress", &EMPTY_ENVIRONMENT), Ok(Some(WatchCommand::Progress))));
    }

    #[test]
    fn environment_keys_replace_or_conflict_with_arguments() {
        let both = Environment { key: Some("a".into()), end: Some("b".into()) };
        let options = parse_options("watch --rev=3", &both).unwrap();
        assert_eq!((options.range_end.as_ref(), options.revision), (&b"b"[..], 3));
        let error = parse_options("watch c", &both).err().unwrap();
        assert_eq!(error, "bad number of arguments (found conflicting environment key)");
    }
}
