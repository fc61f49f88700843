//! Prints the log of the client library or of the agent. Both retry in the background, so their warnings are the only
//! sign that a long-running command has lost its registration or cannot log in.

use std::{fmt::Debug, io};

use conclave_agent::LOG_TARGET;
use tracing::{Event, Level, Subscriber, field::Field};
use tracing_subscriber::{
    Layer,
    filter::Targets,
    layer::{Context, SubscriberExt},
};

use super::{escaped, notices, warn};

/// Prints the client library's warnings from now on. Call it once the command has started, so that a failed start is
/// reported only once.
pub(crate) fn show() -> io::Result<()> {
    // The thread that logs also sends heartbeats, so it must not block.
    notices::write_in_background()?;
    subscribe("conclave_client", Level::WARN);
    Ok(())
}

/// Prints the agent's warnings on standard error, and its other lines on standard output.
pub(crate) fn show_agent_log() {
    subscribe(LOG_TARGET, Level::INFO);
}

fn subscribe(target: &str, level: Level) {
    let filter = Targets::new().with_target(target, level);
    // This fails only if the log is shown already.
    let _ = tracing::subscriber::set_global_default(tracing_subscriber::registry().with(Lines).with(filter));
}

struct Lines;

impl<S: Subscriber> Layer<S> for Lines {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut parts = Vec::new();
        event.record(&mut |field: &Field, value: &dyn Debug| match field.name() {
            "message" => parts.insert(0, format!("{value:?}")),
            name => parts.push(format!("({name}: {value:?})")),
        });

        let line = parts.join(" ");
        if *event.metadata().level() == Level::INFO { notices::announce(escaped(&line)) } else { warn(line) }
    }
}
