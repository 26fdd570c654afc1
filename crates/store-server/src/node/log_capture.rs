//! Captures log output in tests.

use std::{fmt::Debug, sync::Arc};

use tracing::{Event, Level, Metadata, Subscriber, field::Field, span};
use types::sync::Mutex;

/// Runs `action`, and returns the fields of the warnings that it logs on this thread.
pub(super) fn warnings(action: impl FnOnce()) -> String {
    let capture = Arc::new(Capture::default());
    tracing::subscriber::with_default(Arc::clone(&capture), action);
    capture.fields.lock().join(" ")
}

#[derive(Default)]
struct Capture {
    fields: Mutex<Vec<String>>,
}

impl Subscriber for Capture {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() == Level::WARN
    }

    fn event(&self, event: &Event<'_>) {
        event.record(&mut |field: &Field, value: &dyn Debug| {
            self.fields.lock().push(format!("{field}={value:?}"));
        });
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}
