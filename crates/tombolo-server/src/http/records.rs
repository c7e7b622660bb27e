//! Records: a search through a table, in pages of limited size.

use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use axum::http::StatusCode;
use base64::prelude::{BASE64_STANDARD, Engine};
use tombolo::Kind;
use tombolo::raw::{RawRecord, RawTable};
use tombolo_data::Members;
use tombolo_redis::glob::{Matcher, literal_prefix};

use super::given::{Given, name_of, one_of};
use super::params::{Call, decoded};
use super::response::{self, Answer, ApiError, bad};
use super::rights::Caller;
use super::view::{RecordQuery, RecordView, RecordsQuery, RecordsView};
use crate::collections::members;
use crate::operate;

/// Default number of records on a page. `MOST` is the maximum.
const LIMIT: usize = 100;
const MOST: usize = 1_000;
/// Maximum number of records that are examined for one page. A search with few matches takes
/// several requests, so other clients are served in between.
const MOST_SEARCHED: usize = 20_000;
/// Number of records that a scan visits between two checks of the page limits.
const STEP: usize = 16;
/// Number of leading bytes of each value that a page shows. `/api/v1/record` shows more.
const BEGINNING: usize = 1_000;
/// Maximum number of bytes shown of one value. Larger values need the Redis protocol.
const LONGEST: usize = 1 << 20;
/// Prefix that marks a cursor as belonging to the scan of collections.
const COLLECTIONS: &str = "c";
/// Total bytes of keys and shown values at which a page ends early.
const PAGE_BYTES: usize = 1 << 20;

pub(super) async fn search(Call(caller, query): Call<RecordsQuery>) -> Answer {
    let limit = query.limit.unwrap_or(LIMIT);
    if !(1..=MOST).contains(&limit) {
        return Err(bad(format!("limit is a number from 1 to {MOST}")));
    }
    let table = caller.filled_table(&query.table)?;
    operate::pass_barrier(&table).await?;
    let turn = Arc::clone(&caller.state.searches).acquire_owned().await;
    // The search takes milliseconds, in which this thread could not serve clients.
    let searched = tokio::task::spawn_blocking(move || {
        let _turn = turn;
        let pattern = query.pattern.unwrap_or_else(|| "*".to_owned());
        let mut page = Page::new(&table, &caller, pattern.as_bytes(), limit);
        let next = match table.kind() {
            Kind::OrderedSet => page.walk(query.cursor.as_deref(), pattern.as_bytes())?,
            Kind::Set | Kind::Bag => page.scan(query.cursor.as_deref())?,
        };
        // A matcher that ran out of work may have missed keys, so the page must not be returned.
        if page.matcher.gave_up() {
            return Err(bad("the pattern takes too long: use a shorter one"));
        }
        Ok(RecordsView { records: page.records, next, searched: page.searched })
    });
    let failed =
        |error| ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, format!("no search: {error}"));
    Ok(response::ok(&searched.await.map_err(failed)??))
}

pub(super) async fn one(Call(caller, query): Call<RecordQuery>) -> Answer {
    let table = operate::filled_table(caller.node(), &query.table)?;
    if query.id.is_none() && table.kind() == Kind::Bag {
        let text = "a key of a bag has several objects: search it with /api/v1/records?match=KEY, \
                    or with `tombolo scan KEY --values`";
        return Err(bad(text));
    }
    let what = "name the record by one of key, key_base64 and id";
    let id = match (one_of(query.key, query.key_base64, what)?, query.id) {
        (Some(key), None) => key,
        (None, Some(id)) => Given::Bytes(decoded(&id)?),
        _ => return Err(bad(what)),
    };
    let id = match table.kind() {
        Kind::Bag => id.bytes().to_vec(),
        // Check the rights before the lookup, whose result would reveal whether the key exists.
        Kind::Set | Kind::OrderedSet => caller.locate(table.name(), id)?.1,
    };
    operate::pass_barrier(&table).await?;
    // In a bag, the key is known only after the object is found, so the rights are checked then.
    let found = table.read(&id, |record| {
        let record = record?;
        let (key, value) = key_and_value(&table, &id, record);
        let may_read = caller.check(Some(table.name()), Some(&name_of(&table, &key)));
        Some(may_read.map(|()| RecordView::new(&table, &id, &key, value, record.expires, LONGEST)))
    });
    let found = found.or_else(|| {
        let members = members(&table, &id)?;
        let may_read = caller.check_members(table.name(), &id, members.of());
        Some(may_read.map(|()| RecordView::of_collection(&table, &id, &members, LONGEST)))
    });
    let gone = || {
        let error = format!("table {:?} has no such record now", query.table);
        ApiError::new(StatusCode::NOT_FOUND, error)
    };
    Ok(response::ok(&found.ok_or_else(gone)??))
}

/// A page under construction.
struct Page<'t> {
    table: &'t RawTable,
    /// The requesting user. The page lists only keys that this user may read.
    caller: &'t Caller,
    matcher: Matcher<'t>,
    limit: usize,
    records: Vec<RecordView>,
    searched: usize,
    bytes: usize,
}

impl<'t> Page<'t> {
    fn new(table: &'t RawTable, caller: &'t Caller, pattern: &'t [u8], limit: usize) -> Page<'t> {
        let matcher = Matcher::new(pattern);
        Page { table, caller, matcher, limit, records: Vec::new(), searched: 0, bytes: 0 }
    }

    fn see(&mut self, id: &[u8], record: RawRecord<'_>) {
        self.searched += 1;
        let (key, value) = key_and_value(self.table, id, record);
        let name = name_of(self.table, &key);
        if self.matcher.matches(&name) && self.caller.may_read(self.table.name(), &name) {
            self.bytes += key.len() + value.len().min(BEGINNING);
            let view = RecordView::new(self.table, id, &key, value, record.expires, BEGINNING);
            self.records.push(view);
        }
    }

    /// Continues the scan of the collections. Returns its next cursor.
    fn see_collections(&mut self, cursor: u64) -> u64 {
        let (next, found) = self.table.look(|at| {
            let mut found: Vec<(Vec<u8>, Members)> = Vec::new();
            (at.survey(cursor, STEP, |key, members| found.push((key.to_vec(), members))), found)
        });
        // Counters and expired collections are searched too, but not passed.
        self.searched += found.len().max(usize::from(next > 0));
        for (key, members) in found {
            let may_read = || self.caller.may_read_members(self.table.name(), &key, members.of());
            if self.matcher.matches(&key) && may_read() {
                let view = RecordView::of_collection(self.table, &key, &members, BEGINNING);
                self.bytes += view.key.len() + view.value.len();
                self.records.push(view);
            }
        }
        next
    }

    fn is_full(&self) -> bool {
        self.records.len() >= self.limit
            || self.searched >= MOST_SEARCHED
            || self.bytes >= PAGE_BYTES
            || self.matcher.gave_up()
    }

    /// Searches an unordered table: first the records, then the collections. The cursor is a scan
    /// cursor, prefixed with [`COLLECTIONS`] in the second phase.
    fn scan(&mut self, cursor: Option<&str>) -> Result<Option<String>, ApiError> {
        let wrong = |_| bad("the cursor is not one of this table");
        let text = cursor.unwrap_or("0");
        let of_collections = text.strip_prefix(COLLECTIONS);
        let mut has_records = of_collections.is_none();
        let mut cursor = of_collections.unwrap_or(text).parse().map_err(wrong)?;
        loop {
            let table = self.table;
            cursor = match has_records {
                true => table.scan(cursor, STEP, |id, record| self.see(id, record)),
                false => self.see_collections(cursor),
            };
            if cursor == 0 {
                if !has_records || !table.takes_collections() {
                    return Ok(None);
                }
                // Collections are scanned last, and their scan also begins with cursor 0.
                has_records = false;
            }
            if self.is_full() {
                let before = if has_records { "" } else { COLLECTIONS };
                return Ok(Some(format!("{before}{cursor}")));
            }
        }
    }

    /// Searches an ordered table, from the first key that the pattern can match. The cursor is the
    /// last key that was searched.
    fn walk(&mut self, cursor: Option<&str>, pattern: &[u8]) -> Result<Option<String>, ApiError> {
        // All keys that match begin with the part of the pattern before its first wildcard.
        // The bytes of typed keys are not those that the pattern matches.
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
            self.see(key, record);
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
