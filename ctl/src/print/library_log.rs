//! Prints the client library's warnings. It retries in the background, so they are the only sign that a long-running
//! command has lost its registration or cannot log in.

use std::{fmt::Debug, io};

use tracing::{Event, Level, Subscriber, field::Field};
use tracing_subscriber::{
    Layer,
    filter::Targets,
    layer::{Context, SubscriberExt},
};

use super::{notices, warn};

/// Prints the warnings from now on. Call it once the command has started, so that a failed start is reported only once.
pub(crate) fn show() -> io::Result<()> {
    // The thread that logs also sends heartbeats, so it must not block.
    notices::write_in_background()?;
    let filter = Targets::new().with_target("conclave_client", Level::WARN);
    // This fails only if the warnings are shown already.
    let _ = tracing::subscriber::set_global_default(tracing_subscriber::registry().with(Warnings).with(filter));
    Ok(())
}

struct Warnings;

impl<S: Subscriber> Layer<S> for Warnings {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut parts = Vec::new();
        event.record(&mut |field: &Field, value: &dyn Debug| match field.name() {
            "message" => parts.insert(0, format!("{value:?}")),
            name => parts.push(format!("({name}: {value:?})")),
        });
        warn(parts.join(" "));
    }
}
