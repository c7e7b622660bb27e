//! Changes of a table as server-sent events.

use std::time::Duration;

use axum::http::HeaderMap;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tombolo::raw::{Filter, RawTable, Watch};
use tombolo::{Cursor, WatchEvent};
use tombolo_data::{Aspect, Subject};
use tombolo_redis::glob::{Matcher, literal_prefix};

use super::given::name_of;
use super::params::Call;
use super::response::{self, Answer, bad};
use super::rights::Caller;
use super::stream::stream;
use super::view::{ChangeView, WatchQuery};

/// Duration of a stream, shorter than a connection's lifetime. The next stream resumes at the
/// cursor.
const LASTS: Duration = Duration::from_secs(240);

/// Idle time after which a keep-alive comment is sent to the client.
const SIGN_OF_LIFE: Duration = Duration::from_secs(10);

/// Streams the content of a table, and then its changes.
pub(super) async fn watch(headers: HeaderMap, Call(caller, query): Call<WatchQuery>) -> Answer {
    let table = caller.filled_table(&query.table)?;
    // A browser that opens a stream again names the last event that it got.
    let last = headers.get("last-event-id").and_then(|last| last.to_str().ok());
    let cursor = last.or(query.cursor.as_deref()).map(str::parse::<Cursor>).transpose();
    let cursor = cursor.map_err(|error| bad(format!("the cursor cannot be used: {error}")))?;
    let place = caller.state.watches.take()?;
    let pattern = query.pattern.unwrap_or_else(|| "*".to_owned());
    // `follow` matches the full pattern. A prefix only keeps most other keys out of the queue.
    let filter = match table.takes_collections() || table.is_typed() {
        // The records of members do not begin with the key of their collection, nor the bytes of
        // typed keys with their text.
        true => Filter::All,
        false => Filter::Prefix(literal_prefix(pattern.as_bytes()).to_vec()),
    };
    let watch = match &cursor {
        Some(cursor) => table.watch_from(filter, cursor),
        None => table.watch(filter),
    };
    let (client, body) = stream();
    tokio::spawn(async move {
        let _place = place;
        follow(&table, watch, pattern.as_bytes(), &caller, &client).await;
    });
    Ok(response::events(body))
}

/// Sends the events of a watch whose keys match the pattern, and that the user may see.
async fn follow(
    table: &RawTable,
    mut watch: Watch,
    pattern: &[u8],
    caller: &Caller,
    client: &mpsc::Sender<Vec<u8>>,
) {
    let ends = Instant::now() + LASTS;
    let mut matcher = Matcher::new(pattern);
    while Instant::now() < ends {
        let event = tokio::select! {
            event = timeout(SIGN_OF_LIFE, watch.next()) => event,
            () = client.closed() => return,
        };
        // Check after the wait, so that a user whose rights were revoked gets no further event.
        if !caller.is_current() {
            return;
        }
        let text = match event {
            // A line that begins with a colon is a comment, which browsers do not show to the page.
            Err(_) => ":\n\n".to_owned(),
            Ok(None) => return,
            Ok(Some(event)) => {
                // Reset the matcher's work limit, which applies to each event separately.
                matcher.go_on();
                let name = key_of(&event).map(|key| name_of(table, key));
                let subject = name.as_deref().map(Subject::of);
                // A member is visible to users who may read its collection.
                let may_read = |Subject { key, aspect }| match aspect {
                    Aspect::Member(of, _) | Aspect::Increments(of, _) => {
                        caller.may_read_members(table.name(), key, of)
                    }
                    Aspect::String | Aspect::Lifetime | Aspect::Cleared => {
                        caller.may_read(table.name(), key)
                    }
                };
                if subject.is_some_and(|it| !matcher.matches(it.key) || !may_read(it)) {
                    continue;
                }
                let view = match subject.filter(|it| it.aspect != Aspect::String) {
                    Some(subject) => ChangeView::of_member(table, subject),
                    None => Some(ChangeView::new(table, &event)),
                };
                let Some(view) = view else { continue };
                let json = serde_json::to_string(&view).unwrap_or_default();
                format!("id: {}\ndata: {json}\n\n", watch.cursor())
            }
        };
        if client.send(text.into_bytes()).await.is_err() {
            return;
        }
    }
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
