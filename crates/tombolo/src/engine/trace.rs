//! Trace of what enters and leaves the node machine.
//!
//! Together with the messages, which links trace as they pass, it shows a sync as the dialogue of
//! `docs/internals/replication.md`. Keys and values are left out: a log is read by more people than
//! a table.

use tombolo_core::{Effect, Event};

/// Traces an event.
pub(super) fn event(event: &Event) {
    match event {
        // The link has already traced received messages, and the other events repeat many times
        // a second.
        Event::Received { .. }
        | Event::Arriving { .. }
        | Event::LinksSampled(_)
        | Event::Tick { .. } => {}
        Event::Answered { id, attempt, .. } => tracing::trace!("event: Answered {id:?}, {attempt}"),
        event => tracing::trace!("event: {event:?}"),
    }
}

/// Traces an effect.
pub(super) fn effect(effect: &Effect) {
    match effect {
        // The link traces the message.
        Effect::Send { .. } => {}
        Effect::Override { table, exclusive } => {
            tracing::trace!("effect: Override {table:?}, {} keys", exclusive.len());
        }
        Effect::Serve { table, to, request } => {
            tracing::trace!("effect: Serve {table:?} to {to:?}, {:?}", request.id);
        }
        Effect::Answered { id, .. } => tracing::trace!("effect: Answered {id:?}"),
        effect => tracing::trace!("effect: {effect:?}"),
    }
}
