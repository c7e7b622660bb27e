//! `/api/v1/watch`: the content and then the changes of a table, as server-sent events.
//!
//! Each event has a cursor as its id. A stream ends after a few minutes, and a browser then
//! reconnects with the last id, so the next stream resumes there.

use std::pin::pin;

use axum::http::HeaderMap;
use serde::Serialize;
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, timeout};
use tombolo_data::Aspect;
use tombolo_io::task;
use tombolo_node::{Cursor, Filter, RawTable, Watch, WatchEvent};
use tombolo_redis::glob::{Matcher, literal_prefix};

use super::access::Caller;
use super::budget::OverBudget;
use super::request::{Authorized, WatchQuery};
use super::response::{self, ApiResult, Sender, bad, stream};
use super::view::{ChangeView, ErrorView};
use crate::admin;
use crate::permissions::{name_of, subject_of, type_of};
use crate::timeouts::{EVENT_STREAM_DURATION, HTTP_USER_POLL_INTERVAL, WATCH_KEEPALIVE_INTERVAL};

/// Streams the content of a table, and then its changes.
pub(super) async fn watch(
    headers: HeaderMap,
    Authorized(caller, query): Authorized<WatchQuery>,
) -> ApiResult {
    let table = admin::table_to_read(caller.node(), &query.table).await?;
    // When a browser reconnects, it sends the id of the last event that it has received.
    let last = headers.get("last-event-id").and_then(|last| last.to_str().ok());
    let cursor = last.or(query.cursor.as_deref()).map(str::parse::<Cursor>).transpose();
    let cursor = cursor.map_err(|error| bad(format!("invalid cursor: {error}")))?;
    let permit = caller.state.watches.take()?;
    let pattern = query.pattern.unwrap_or_else(|| "*".to_owned());
    // `follow` matches the full pattern. The prefix filter only keeps most other keys out of the
    // queue.
    let filter = match table.takes_collections() || table.is_typed() {
        // No prefix works here. The record key of a collection's element, and the serialized key of
        // a typed table, do not begin with the text that the pattern is matched against.
        true => Filter::All,
        false => Filter::Prefix(literal_prefix(pattern.as_bytes()).to_vec()),
    };
    let watch = match &cursor {
        Some(cursor) => table.watch_from(filter, cursor),
        None => table.watch(filter),
    };
    let (client, body) = stream(&caller.budget);
    task::spawn(async move {
        let _permit = permit;
        follow(&table, watch, pattern.as_bytes(), &caller, &client).await;
    });
    Ok(response::events(body))
}

/// Ends a stream with an error event. Drops the watch first, because the client may not read for a
/// long time.
async fn end_with(error: impl ToString, watch: Watch, client: &Sender) {
    drop(watch);
    let view = ErrorView { error: error.to_string() };
    client.send(Ok(event_of("event: error".to_owned(), &view))).await;
}

/// Sends the events of a watch whose keys match the pattern, and that the user may see.
async fn follow(
    table: &RawTable,
    mut watch: Watch,
    pattern: &[u8],
    caller: &Caller,
    client: &Sender,
) {
    let ends = Instant::now() + EVENT_STREAM_DURATION;
    let mut matcher = Matcher::new(pattern);
    let mut waiting = caller.budget.share(0);
    while Instant::now() < ends {
        let event = tokio::select! {
            biased;
            () = client.closed() => return,
            event = timeout(WATCH_KEEPALIVE_INTERVAL, watch.next()) => event,
            // This node no longer gets the table's changes, so the client must move to another
            // node.
            outage = table.next_outage() => return end_with(outage, watch, client).await,
        };
        // Check after the wait, so that a user whose permissions were revoked gets no further
        // event.
        if !caller.is_current() {
            return;
        }
        waiting.set_bytes(watch.buffered_bytes());
        let text = match event {
            // A line that begins with a colon is a comment, which browsers do not show to the page.
            Err(_) => Ok(Some(b":\n\n".to_vec())),
            Ok(None) => return,
            Ok(Some(event)) => show(table, &watch, &event, &mut matcher, caller),
        };
        let text = match text {
            Ok(Some(text)) => text,
            // The event was filtered out. A large table may have only such events, so yield now and
            // then.
            Ok(None) => {
                consume_budget().await;
                continue;
            }
            Err(error) => return end_with(error, watch, client).await,
        };
        let mut sent = pin!(client.send(Ok(text)));
        // Changes pile up in the watch while the client does not read, so keep charging their
        // memory to the budget.
        while timeout(HTTP_USER_POLL_INTERVAL, &mut sent).await.is_err() {
            waiting.set_bytes(watch.buffered_bytes());
            if !caller.is_current() {
                return;
            }
        }
    }
}

/// Returns the text of an event, or `None` if the client does not get it.
fn show(
    table: &RawTable,
    watch: &Watch,
    event: &WatchEvent,
    matcher: &mut Matcher<'_>,
    caller: &Caller,
) -> Result<Option<Vec<u8>>, OverBudget> {
    // Reset the matcher's work limit, which applies to each event separately.
    matcher.refill();
    let subject = key_of(event).map(|key| subject_of(table, key));
    if let Some(subject) = subject {
        let name = name_of(table, subject.key);
        if !matcher.matches(&name) || !caller.permissions().may_read(table, &name, type_of(subject))
        {
            return Ok(None);
        }
    }
    let share = &mut caller.budget.share(0);
    let view = match subject.filter(|it| it.aspect != Aspect::String) {
        Some(subject) => ChangeView::of_element(share, table, subject)?,
        None => Some(ChangeView::new(share, table, event)?),
    };
    Ok(view.map(|view| share.work(|| event_of(format!("id: {}", watch.cursor()), &view))))
}

fn event_of(first_line: String, data: &impl Serialize) -> Vec<u8> {
    let mut text = (first_line + "\ndata: ").into_bytes();
    serde_json::to_writer(&mut text, data).expect("a view consists of strings and numbers");
    text.extend(b"\n\n");
    text.shrink_to_fit();
    text
}

fn key_of(event: &WatchEvent) -> Option<&[u8]> {
    match event {
        WatchEvent::Insert { key, .. }
        | WatchEvent::Update { key, .. }
        | WatchEvent::Delete { key, .. }
        | WatchEvent::Hidden { key, .. }
        | WatchEvent::Shown { key, .. }
        | WatchEvent::Conflict { key, .. } => Some(key),
        _ => None,
    }
}
