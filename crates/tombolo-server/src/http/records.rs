//! Records: a search through a table, in pages of limited size.

use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use axum::http::StatusCode;
use base64::prelude::{BASE64_STANDARD, Engine};
use tombolo_data::{Aspect, Members};
use tombolo_node::{Kind, RawRecord, RawTable};
use tombolo_platform::task;
use tombolo_redis::glob::{Matcher, literal_prefix};

use super::budget::{OverBudget, Share};
use super::given::{Given, one_of};
use super::params::{Call, decoded};
use super::response::{self, Answer, ApiError, bad};
use super::rights::Caller;
use super::view::{RecordQuery, RecordView, RecordsQuery, RecordsView};
use crate::collections::members;
use crate::operate;
use crate::rights::{key_name_of, name_of, subject_of};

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
        return Err(bad(format!("limit must be a number from 1 to {MOST}")));
    }
    let table = operate::table_to_read(caller.node(), &query.table).await?;
    let turn = Arc::clone(&caller.state.searches).acquire_owned().await;
    // The search takes milliseconds, in which this thread could not serve clients.
    let searched = task::spawn_blocking(move || {
        let _turn = turn;
        let pattern = query.pattern.unwrap_or_else(|| "*".to_owned());
        let mut page = Page::new(&table, &caller, pattern.as_bytes(), limit);
        let next = match table.kind() {
            Kind::OrderedSet => page.walk(query.cursor.as_deref(), pattern.as_bytes())?,
            Kind::Set | Kind::Bag => page.scan(query.cursor.as_deref())?,
        };
        // A matcher that ran out of work may have missed keys, so the page must not be returned.
        if page.matcher.gave_up() {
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

pub(super) async fn one(Call(caller, query): Call<RecordQuery>) -> Answer {
    let table = operate::table_to_read(caller.node(), &query.table).await?;
    if query.id.is_none() && table.kind() == Kind::Bag {
        let text = "this table is a bag, so a key can have several values; list them with \
                    /api/v1/records?match=KEY, or with `tombolo scan KEY --values`";
        return Err(bad(text));
    }
    let what = "identify the record with exactly one of the parameters key, key_base64 and id";
    let id = match (one_of(query.key, query.key_base64, what)?, query.id) {
        (Some(key), None) => key,
        (None, Some(id)) => Given::Bytes(decoded(&id)?),
        _ => return Err(bad(what)),
    };
    // Check the rights before the lookup, whose result would reveal whether the key exists.
    let (_, id) = caller.locate(table.name(), id, key_name_of)?;
    let share = &mut caller.budget.share(0);
    let found = table.read(&id, |record| {
        // As on the Redis port, the record of a member is no key.
        let record = record.filter(|_| subject_of(&table, &id).aspect == Aspect::String)?;
        let (key, value) = key_and_value(&table, &id, record);
        Some(RecordView::new(share, &table, &id, &key, value, record.expires, LONGEST))
    });
    let gone = || {
        let error = format!("table {:?} has no such key with a string value", query.table);
        ApiError::new(StatusCode::NOT_FOUND, error)
    };
    let view = match found {
        Some(view) => view?,
        None => {
            let members = members(&table, &id).ok_or_else(gone)?;
            caller.check_members(&table, &id, members.of())?;
            RecordView::of_collection(share, &table, &id, &members, LONGEST)?
        }
    };
    Ok(share.work(|| response::ok(&view)))
}

/// A page under construction.
struct Page<'t> {
    table: &'t RawTable,
    /// The requesting user. The page lists only keys that this user may read.
    caller: &'t Caller,
    matcher: Matcher<'t>,
    limit: usize,
    share: Share,
    records: Vec<Result<RecordView, OverBudget>>,
    searched: usize,
    bytes: usize,
}

impl<'t> Page<'t> {
    fn new(table: &'t RawTable, caller: &'t Caller, pattern: &'t [u8], limit: usize) -> Page<'t> {
        let matcher = Matcher::new(pattern);
        let share = caller.budget.share(0);
        Page { table, caller, matcher, limit, share, records: Vec::new(), searched: 0, bytes: 0 }
    }

    fn see(&mut self, id: &[u8], record: RawRecord<'_>) {
        self.searched += 1;
        let (key, value) = key_and_value(self.table, id, record);
        let name = name_of(self.table, &key);
        if self.matcher.matches(&name) && self.caller.rights().may_read_record(self.table, id) {
            self.bytes += id.len() + value.len().min(BEGINNING);
            let view = RecordView::new(
                &mut self.share,
                self.table,
                id,
                &key,
                value,
                record.expires,
                BEGINNING,
            );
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
            let may_read = || self.caller.rights().may_read(self.table, &key, Some(members.of()));
            if self.matcher.matches(&key) && may_read() {
                let view = RecordView::of_collection(
                    &mut self.share,
                    self.table,
                    &key,
                    &members,
                    BEGINNING,
                );
                self.bytes += key.len() + view.as_ref().map_or(0, |view| view.value.len());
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
        let wrong =
            |_| bad("the cursor does not belong to this table; start again without a cursor");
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
