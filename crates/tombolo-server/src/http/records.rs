//! The handlers that search, read, write and watch records. They serve people and scripts;
//! applications use the Redis protocol.
//!
//! A table may have millions of keys, and a value may have many megabytes. So every response is
//! bounded: a search returns one page with a cursor, examines a limited number of records, and
//! shows only the beginning of each value. A page can therefore be empty although the search is not
//! finished.
//!
//! # Watching a table
//!
//! `/api/v1/watch` sends the content and then the changes of a table, as server-sent events. Each
//! event has a cursor as its id. A stream ends after a few minutes, and a browser then reconnects
//! with the last id, so the next stream resumes there.

use std::ops::{Bound, ControlFlow};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{HeaderMap, StatusCode};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde::ser::SerializeStruct;
use serde::{Serialize, Serializer};
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, timeout};
use tombolo_data::{Aspect, CollectionType, Element, Elements, Stream, StreamEntry, StreamId};
use tombolo_io::task;
use tombolo_node::{
    Ack, AtomicOp, Cursor, Edit, Expiry, Filter, Kind, RawRecord, RawTable, Receipt, Watch,
    WatchEvent,
};
use tombolo_redis::glob::{Matcher, literal_prefix};

use super::auth::Caller;
use super::budget::{MemoryShare, OverBudget};
use super::request::{
    Authorized, DeleteQuery, KeyOrValue, MembersQuery, RecordQuery, RecordsQuery, SetQuery,
    WatchQuery, decoded, one_of, required,
};
use super::response::{self, ApiError, ApiResult, Sender, bad, stream};
use super::view::{ChangeView, ErrorView, RecordView, RecordsView};
use crate::admin::{self, AdminFailure};
use crate::collections::{collection_at, length};
use crate::permissions::{key_name_of, name_of, subject_of, type_of};
use crate::time::{moment, unix_millis};
use crate::timeouts::{
    ADMIN_TIMEOUT, EVENT_STREAM_DURATION, HTTP_USER_POLL_INTERVAL, WATCH_KEEPALIVE_INTERVAL,
};

/// Default number of records on a page.
const DEFAULT_PAGE_RECORDS: usize = 100;
const MAX_PAGE_RECORDS: usize = 1_000;
/// Maximum number of records that are examined for one page. A search with few matches takes
/// several requests, so other clients are served in between.
const MAX_SEARCHED: usize = 20_000;
/// Number of records that a scan visits between two checks of the page limits.
const RECORDS_PER_STEP: usize = 16;
/// Number of leading bytes of each value that a page shows. `/api/v1/record` shows more.
const MAX_PREVIEW_BYTES: usize = 1_000;
/// Maximum number of bytes shown of one value. Larger values need the Redis protocol.
const MAX_VALUE_BYTES: usize = 1 << 20;
/// The prefix of a cursor in the second phase of a search, which scans the collections.
const COLLECTIONS: &str = "c";
/// Total bytes of keys and shown values at which a page ends early.
const PAGE_BYTES: usize = 1 << 20;

/// Number of a collection's elements on one page of `/api/v1/record/members`.
const ELEMENTS_PER_PAGE: usize = 50;
/// Number of leading bytes that such a page shows of an element's name or value.
const MAX_CELL_BYTES: usize = 1_000;
/// Number of names and values that are shown of an entry of a stream.
const MAX_STREAM_FIELDS: usize = 64;

pub(super) async fn search(Authorized(caller, query): Authorized<RecordsQuery>) -> ApiResult {
    let limit = query.limit.unwrap_or(DEFAULT_PAGE_RECORDS);
    if !(1..=MAX_PAGE_RECORDS).contains(&limit) {
        return Err(bad(format!("limit must be a number from 1 to {MAX_PAGE_RECORDS}")));
    }
    let table = admin::table_to_read(caller.node(), &query.table).await?;
    let turn = Arc::clone(&caller.state.searches).acquire_owned().await;
    // The search takes milliseconds, in which this thread could not serve clients.
    let searched = task::spawn_blocking(move || {
        let _turn = turn;
        let pattern = query.pattern.unwrap_or_else(|| "*".to_owned());
        let mut page = SearchPage::new(&table, &caller, pattern.as_bytes(), limit);
        let next = match table.kind() {
            Kind::OrderedSet => page.walk(query.cursor.as_deref(), pattern.as_bytes())?,
            Kind::Set | Kind::Bag => page.scan(query.cursor.as_deref())?,
        };
        // A matcher that has hit its work limit may have missed keys, so the page must not be
        // returned.
        if page.matcher.is_exhausted() {
            return Err(bad("the pattern takes too long to match; use a shorter pattern"));
        }
        let records = page.records.into_iter().collect::<Result<_, _>>()?;
        Ok(response::ok(&RecordsView { records, next, searched: page.searched }))
    });
    let failed = |error| {
        ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, format!("the search failed: {error}"))
    };
    searched.await.map_err(failed)?
}

pub(super) async fn get_record(Authorized(caller, query): Authorized<RecordQuery>) -> ApiResult {
    let table = admin::table_to_read(caller.node(), &query.table).await?;
    if query.id.is_none() && table.kind() == Kind::Bag {
        let text = "this table is a bag, so a key can have several values; list them with \
                    /api/v1/records?match=KEY, or with `tombolo scan KEY --values`";
        return Err(bad(text));
    }
    let what = "identify the record with exactly one of the parameters key, key_base64 and id";
    let id = match (one_of(query.key, query.key_base64, what)?, query.id) {
        (Some(key), None) => key,
        (None, Some(id)) => KeyOrValue::Bytes(decoded(&id)?),
        _ => return Err(bad(what)),
    };
    // Check the permissions before the lookup, whose result would reveal whether the key exists.
    let (_, id) = caller.locate(table.name(), id, key_name_of)?;
    let share = &mut caller.budget.share(0);
    let found = table.read(&id, |record| {
        // As on the Redis port, the record of a collection's element cannot be read as a key.
        let record = record.filter(|_| subject_of(&table, &id).aspect == Aspect::String)?;
        let (key, value) = key_and_value(&table, &id, record);
        Some(RecordView::new(share, &table, &id, &key, value, record.expires, MAX_VALUE_BYTES))
    });
    let gone = || {
        let error = format!("table {:?} has no such key with a string value", query.table);
        ApiError::new(StatusCode::NOT_FOUND, error)
    };
    let view = match found {
        Some(view) => view?,
        None => {
            let members = collection_at(&table, &id).ok_or_else(gone)?;
            caller.check_elements(&table, &id, members.of())?;
            RecordView::of_collection(share, &table, &id, &members, MAX_VALUE_BYTES)?
        }
    };
    Ok(share.work(|| response::ok(&view)))
}

/// A page under construction.
struct SearchPage<'t> {
    table: &'t RawTable,
    /// The requesting user. The page lists only keys that this user may read.
    caller: &'t Caller,
    matcher: Matcher<'t>,
    limit: usize,
    share: MemoryShare,
    records: Vec<Result<RecordView, OverBudget>>,
    searched: usize,
    bytes: usize,
}

impl<'t> SearchPage<'t> {
    fn new(
        table: &'t RawTable,
        caller: &'t Caller,
        pattern: &'t [u8],
        limit: usize,
    ) -> SearchPage<'t> {
        let matcher = Matcher::new(pattern);
        let share = caller.budget.share(0);
        SearchPage {
            table,
            caller,
            matcher,
            limit,
            share,
            records: Vec::new(),
            searched: 0,
            bytes: 0,
        }
    }

    fn visit(&mut self, id: &[u8], record: RawRecord<'_>) {
        self.searched += 1;
        let (key, value) = key_and_value(self.table, id, record);
        let name = name_of(self.table, &key);
        if self.matcher.matches(&name) && self.caller.permissions().may_read_record(self.table, id)
        {
            self.bytes += id.len() + value.len().min(MAX_PREVIEW_BYTES);
            let view = RecordView::new(
                &mut self.share,
                self.table,
                id,
                &key,
                value,
                record.expires,
                MAX_PREVIEW_BYTES,
            );
            self.records.push(view);
        }
    }

    /// Continues the scan of the collections. Returns its next cursor.
    fn visit_collections(&mut self, cursor: u64) -> u64 {
        let (next, found) = self.table.read_transaction(|at| {
            let mut found: Vec<(Vec<u8>, Elements)> = Vec::new();
            (
                at.scan_stored_collections(cursor, RECORDS_PER_STEP, |key, members| {
                    found.push((key.to_vec(), members))
                }),
                found,
            )
        });
        // The step may have visited only counters and expired collections, which `found` omits.
        // Count at least one record for it, so that the page still reaches its limit.
        self.searched += found.len().max(usize::from(next > 0));
        for (key, members) in found {
            let may_read =
                || self.caller.permissions().may_read(self.table, &key, Some(members.of()));
            if self.matcher.matches(&key) && may_read() {
                let view = RecordView::of_collection(
                    &mut self.share,
                    self.table,
                    &key,
                    &members,
                    MAX_PREVIEW_BYTES,
                );
                self.bytes += key.len() + view.as_ref().map_or(0, |view| view.value.len());
                self.records.push(view);
            }
        }
        next
    }

    fn is_full(&self) -> bool {
        self.records.len() >= self.limit
            || self.searched >= MAX_SEARCHED
            || self.bytes >= PAGE_BYTES
            || self.matcher.is_exhausted()
    }

    /// Searches a table whose keys are not sorted: first the strings, then the collections. The
    /// cursor is a scan cursor, prefixed with [`COLLECTIONS`] in the second phase.
    fn scan(&mut self, cursor: Option<&str>) -> Result<Option<String>, ApiError> {
        let wrong =
            |_| bad("the cursor does not belong to this table; start again without a cursor");
        let text = cursor.unwrap_or("0");
        let of_collections = text.strip_prefix(COLLECTIONS);
        let mut has_records = of_collections.is_none();
        let mut cursor = of_collections.unwrap_or(text).parse().map_err(wrong)?;
        loop {
            let table = self.table;
            cursor = match has_records {
                true => table.scan(cursor, RECORDS_PER_STEP, |id, record| self.visit(id, record)),
                false => self.visit_collections(cursor),
            };
            if cursor == 0 {
                if !has_records || !table.takes_collections() {
                    return Ok(None);
                }
                // The scan of the strings is finished. Continue with the scan of the collections,
                // which starts at cursor 0 again.
                has_records = false;
            }
            if self.is_full() {
                let before = if has_records { "" } else { COLLECTIONS };
                return Ok(Some(format!("{before}{cursor}")));
            }
        }
    }

    /// Searches a table of the kind `ordered_set`, from the first key that the pattern can match.
    /// The cursor is the last key that was searched.
    fn walk(&mut self, cursor: Option<&str>, pattern: &[u8]) -> Result<Option<String>, ApiError> {
        // Every matching key begins with the pattern's text before its first wildcard. That does
        // not hold in a typed table, whose keys are serialized Rust values: there the pattern is
        // matched against the key's JSON.
        let prefix = if self.table.is_typed() { &[] } else { literal_prefix(pattern) };
        let after = cursor.map(decoded).transpose()?;
        let from = match &after {
            Some(after) => Bound::Excluded(after.as_slice()),
            None => Bound::Included(prefix),
        };
        let mut last = None;
        let table = self.table;
        let walked = table.range(from, Bound::Unbounded, |key, record| {
            if !key.starts_with(prefix) {
                return ControlFlow::Break(());
            }
            self.visit(key, record);
            if self.is_full() {
                last = Some(BASE64_STANDARD.encode(key));
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        });
        walked.map_err(bad)?;
        Ok(last)
    }
}

/// Returns the key and the value as the user wrote them. A bag stores both in the record's key.
fn key_and_value<'r>(
    table: &RawTable,
    id: &'r [u8],
    record: RawRecord<'r>,
) -> (std::borrow::Cow<'r, [u8]>, &'r [u8]) {
    table.object_at(id, record).unwrap_or((id.into(), record.value))
}

// The elements of one collection, in pages.

#[derive(Serialize)]
struct CollectionPage {
    columns: &'static [&'static str],
    rows: Vec<Vec<Cell>>,
    members: usize,
    next: Option<String>,
}

/// The beginning of a name or a value, with its full size.
struct Cell {
    shown: Vec<u8>,
    bytes: usize,
}

impl Serialize for Cell {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut cell = serializer.serialize_struct("Cell", 3)?;
        cell.serialize_field("text", &String::from_utf8_lossy(&self.shown))?;
        cell.serialize_field("base64", &BASE64_STANDARD.encode(&self.shown))?;
        cell.serialize_field("bytes", &self.bytes)?;
        cell.end()
    }
}

fn cell(bytes: impl AsRef<[u8]>) -> Cell {
    let bytes = bytes.as_ref();
    Cell { shown: bytes[..bytes.len().min(MAX_CELL_BYTES)].to_vec(), bytes: bytes.len() }
}

pub(super) async fn collection_page(
    Authorized(caller, query): Authorized<MembersQuery>,
) -> ApiResult {
    let key = required(query.key, query.key_base64, "key")?;
    let (_, key) = caller.locate(&query.table, key, name_of)?;
    let table = admin::table_to_read(caller.node(), &query.table).await?;
    let Some(members) = collection_at(&table, &key) else {
        let error = format!("table {:?} has no collection under this key", query.table);
        return Err(ApiError::new(StatusCode::NOT_FOUND, error));
    };
    caller.check_elements(&table, &key, members.of())?;
    let cursor = query.cursor.as_deref();
    let page = match members.of() {
        CollectionType::Stream => of_stream(&members.into(), cursor),
        _ => by_rank(&members, cursor),
    };
    let page = page.ok_or_else(|| {
        bad("the cursor does not belong to this collection; start again without a cursor")
    })?;
    let mut share = caller.budget.share(0);
    share.reserve(page.rows.iter().flatten().map(|cell| &cell.shown[..]))?;
    Ok(share.work(|| response::ok(&page)))
}

/// Returns the page of a collection that begins at the position `cursor`, counted from 0. Returns
/// `None` if `cursor` is not a number.
fn by_rank(members: &Elements, cursor: Option<&str>) -> Option<CollectionPage> {
    let first = cursor.unwrap_or("0").parse::<usize>().ok()?.min(members.ranks());
    let end = members.ranks().min(first + ELEMENTS_PER_PAGE);
    let row = |(element, rank): (Element<'_>, usize)| match members.of() {
        CollectionType::List => vec![cell(rank.to_string()), cell(element.value())],
        CollectionType::Set => vec![cell(element.name())],
        CollectionType::SortedSet => vec![cell(element.name()), cell(element.score().to_string())],
        _ => vec![cell(element.name()), cell(element.value())],
    };
    let columns: &[&str] = match members.of() {
        CollectionType::List => &["index", "element"],
        CollectionType::Set => &["member"],
        CollectionType::SortedSet => &["member", "score"],
        _ => &["field", "value"],
    };
    let ranked = members.range(first..end).zip(first..);
    let rows = ranked.filter(|(element, _)| members.shows(element)).map(row).collect();
    let next = (end < members.ranks()).then(|| end.to_string());
    Some(CollectionPage { columns, rows, members: length(members), next })
}

/// Returns the page that begins at the entry id `cursor`, or `None` if `cursor` is not an id.
fn of_stream(stream: &Stream, cursor: Option<&str>) -> Option<CollectionPage> {
    let (ms, seq) = cursor.unwrap_or("0-0").split_once('-')?;
    let first = StreamId { ms: ms.parse().ok()?, seq: seq.parse().ok()? };
    let mut entries = stream.range(first..=StreamId::MAX);
    let row = |entry: StreamEntry<'_>| {
        let fields = entry.fields().take(MAX_STREAM_FIELDS).map(cell);
        [cell(entry.id.to_string())].into_iter().chain(fields).collect::<Vec<_>>()
    };
    let rows = entries.by_ref().take(ELEMENTS_PER_PAGE).map(row).collect();
    let next = entries.next().map(|entry| entry.id.to_string());
    Some(CollectionPage { columns: &["id", "fields"], rows, members: stream.len(), next })
}

// Writes.

/// Writes a record. In a bag, adds the value to the key's values.
pub(super) async fn set(Authorized(caller, query): Authorized<SetQuery>) -> ApiResult {
    let key = required(query.key, query.key_base64, "key")?;
    let value = required(query.value, query.value_base64, "value")?;
    let (table, key) = caller.locate(&query.table, key, name_of)?;
    let value = value.value(&table, &key)?;
    if query.keep_ttl && (query.ttl_ms.is_some() || table.kind() == Kind::Bag) {
        return Err(bad(
            "keep_ttl cannot be combined with ttl_ms, or used in a bag; omit keep_ttl",
        ));
    }

    let receipt = match table.kind() {
        // A bag has no single value that could be replaced.
        Kind::Bag => {
            let expires = query.ttl_ms.map(|ttl| moment(unix_millis().saturating_add(ttl)));
            Some(table.insert_object(&key, &value, expires).map_err(AdminFailure::from)?)
        }
        Kind::Set | Kind::OrderedSet => {
            let otherwise = if query.keep_ttl { Expiry::Keep } else { Expiry::Default };
            let expiry = query.ttl_ms.map(Duration::from_millis).map_or(otherwise, Expiry::In);
            write(&table, key, Edit::Put { value: value.into(), expiry }).await?
        }
    };
    written(&table, receipt)
}

/// Deletes a record. In a bag, deletes all values of the key.
pub(super) async fn delete(Authorized(caller, query): Authorized<DeleteQuery>) -> ApiResult {
    let key = required(query.key, query.key_base64, "key")?;
    let (table, key) = caller.locate(&query.table, key, name_of)?;
    let receipt = match table.kind() {
        Kind::Bag => table.remove(&key).map_err(AdminFailure::from)?,
        Kind::Set | Kind::OrderedSet => write(&table, key, Edit::Delete).await?,
    };
    written(&table, receipt)
}

/// Writes a key. The write goes through the leader, unless the table is `eventual`.
async fn write(table: &RawTable, key: Vec<u8>, edit: Edit) -> Result<Option<Receipt>, ApiError> {
    let done = table.write(&[AtomicOp::new(key, edit)], Ack::Local, ADMIN_TIMEOUT).await;
    Ok(done.map_err(|error| AdminFailure::of_request(error, ADMIN_TIMEOUT))?.0.receipt)
}

/// Responds with the *receipt* of a write, which identifies that write. `receipt` is `None` only if
/// a missing key was deleted, which gives a 404.
pub(super) fn written(table: &RawTable, receipt: Option<Receipt>) -> ApiResult {
    let nothing = || {
        let error = format!("table {:?} has no such key, so nothing was deleted", table.name());
        ApiError::new(StatusCode::NOT_FOUND, error)
    };
    Ok(response::field("receipt", receipt.ok_or_else(nothing)?))
}

// Watching a table.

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
