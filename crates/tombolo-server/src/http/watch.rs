//! Changes of a table as server-sent events.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Extension, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tombolo::raw::glob::{Matcher, literal_prefix};
use tombolo::raw::{Filter, PartKey, RawTable, Watch};
use tombolo::{Cursor, WatchEvent};

use super::ApiState;
use super::params::Params;
use super::response::{self, ApiError};
use super::rights::Caller;
use super::stream::stream;
use super::view::{ChangeView, WatchQuery};
use crate::operate;

/// Largest number of watches. Each holds up to 1 MiB of changes for a slow client.
pub(super) const WATCHES: usize = 64;

/// Duration of a stream, shorter than a connection's lifetime. The next stream resumes at the
/// cursor.
const LASTS: Duration = Duration::from_secs(240);

/// Idle time after which a keep-alive comment is sent to the client.
const SIGN_OF_LIFE: Duration = Duration::from_secs(10);

/// Streams the content of a table, and then its changes.
pub(super) async fn watch(
    State(state): State<ApiState>,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
    Params(query): Params<WatchQuery>,
) -> Result<Response, ApiError> {
    caller.check(Some(&query.table), None)?;
    let table = operate::filled_table(&state.node, &query.table)?;
    // A browser that opens a stream again names the last event that it got.
    let last = headers.get("last-event-id").and_then(|last| last.to_str().ok());
    let cursor = last.or(query.cursor.as_deref()).map(str::parse::<Cursor>).transpose();
    let cursor = cursor.map_err(|error| {
        ApiError::new(StatusCode::BAD_REQUEST, format!("the cursor cannot be used: {error}"))
    })?;
    let Ok(place) = Arc::clone(&state.watches).try_acquire_owned() else {
        let error = format!("{WATCHES} clients watch tables already: close one");
        return Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, error));
    };
    let pattern = query.pattern.unwrap_or_else(|| "*".to_owned());
    // `follow` matches the full pattern. A prefix only keeps most other keys out of the queue.
    let filter = match table.takes_collections() {
        // The records of members do not begin with the key of their collection.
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
                let key = key_of(&event);
                // A member is visible to users who may read its collection.
                let part = key.and_then(PartKey::parse);
                let may_read = |key| match part.and_then(|part| part.role.of()) {
                    Some(of) => caller.may_read_members(table.name(), key, of),
                    None => caller.may_read(table.name(), key),
                };
                let is_hidden = |key| !matcher.matches(key) || !may_read(key);
                if part.map(|part| part.key).or(key).is_some_and(is_hidden) {
                    continue;
                }
                let view = match part {
                    Some(part) => ChangeView::of_member(table, part),
                    None => Some(ChangeView::from(&event)),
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
