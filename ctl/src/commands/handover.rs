//! `handover`: asks the holder of a lock to step down, and waits until its successor holds the lock.

use conclave_client::{Candidate, Code, Error, Successor};
use serde_json::json;

use crate::{
    cli::{Globals, Handover},
    failure::{Failure, code},
    invocation::Invocation,
    print::{Format, display, emit, escaped_json, quote},
};

pub(super) async fn run(globals: &Globals, args: Handover) -> Result<(), Failure> {
    if let Some(host) = args.args.first() {
        let hint = format!("To name the successor, write --to={host}.");
        return Err(Failure::bad_args("handover takes only the name of a lock").hint(hint));
    }
    let invocation = Invocation::new(globals)?;
    let format = invocation.printer.format;
    if !matches!(format, Format::Simple | Format::Json) {
        return Err(format.not_supported());
    }

    let Handover { name, to, to_token, wait, .. } = args;
    let successor = to.map(Successor::Host).or(to_token.map(Successor::Token)).unwrap_or(Successor::FirstWaiter);
    let client = invocation.config.connect().await?;
    let done = client.hand_over(&name, successor, wait).await.map_err(explain)?;

    let line = if format == Format::Json {
        let describe = |client: &Candidate| json!({ "host": client.host, "pid": client.pid, "token": client.token });
        let previous = done.previous.as_ref().map(describe);
        escaped_json(&json!({ "name": name, "holder": describe(&done.holder), "previous": previous }).to_string())
    } else {
        let is_same_host = done.previous.as_ref().is_some_and(|previous| previous.host == done.holder.host);
        let holder = match done.holder.host.as_str() {
            "" => format!("the client with the token {}", done.holder.token),
            host if is_same_host => format!("{} (pid {})", display(host.as_bytes(), /* hex */ false), done.holder.pid),
            host => display(host.as_bytes(), /* hex */ false),
        };
        let since = if done.previous.is_some() { "now" } else { "already" };
        format!("{holder} {since} holds {}", quote(name.as_bytes()))
    };
    emit((line + "\n").as_bytes())
}

fn explain(error: Error) -> Failure {
    match error {
        Error::Refused { text, .. } if text.ends_with("it may yet step down") => Failure::new(code::ERROR, text).hint(
            "If its work needs longer to stop, raise --wait. A leader loop's work must watch should_stop in Rust, its \
             context in Go, or guard.lost in Python.",
        ),
        // These are the handover's own sentences, which need no gRPC code before them.
        Error::Refused { code: Code::FailedPrecondition | Code::Unavailable, text } => Failure::new(code::ERROR, text),
        Error::Refused { code: Code::Unimplemented, .. } => {
            Failure::new(code::ERROR, "the server does not support handovers")
                .hint("They need members and proxies of Conclave 0.8.0 or later.")
        }
        other => other.into(),
    }
}
