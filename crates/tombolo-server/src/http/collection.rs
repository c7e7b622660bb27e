//! The members of one collection, in pages.

use axum::http::StatusCode;
use base64::prelude::{BASE64_STANDARD, Engine};
use serde::ser::SerializeStruct;
use serde::{Serialize, Serializer};
use tombolo_data::{CollectionType, Member, Members, Stream, StreamEntry, StreamId};

use super::given::required;
use super::params::Authorized;
use super::response::{self, ApiError, ApiResult, bad};
use super::view::MembersQuery;
use crate::collections::{collection_at, length};
use crate::operate;
use crate::rights::name_of;

/// Number of members on a page.
const ELEMENTS_PER_PAGE: usize = 50;
/// Number of leading bytes that are shown of a name or a value.
const MAX_CELL_BYTES: usize = 1_000;
/// Number of names and values that are shown of an entry of a stream.
const MAX_STREAM_FIELDS: usize = 64;

#[derive(Serialize)]
struct CollectionPage {
    columns: &'static [&'static str],
    rows: Vec<Vec<Cell>>,
    members: usize,
    next: Option<String>,
}

/// The beginning of a name or a value, with its whole size.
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
    let table = operate::table_to_read(caller.node(), &query.table).await?;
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

/// Returns the page that begins at the rank `cursor`, or `None` if that is no number.
fn by_rank(members: &Members, cursor: Option<&str>) -> Option<CollectionPage> {
    let first = cursor.unwrap_or("0").parse::<usize>().ok()?.min(members.ranks());
    let end = members.ranks().min(first + ELEMENTS_PER_PAGE);
    let row = |(member, rank): (Member<'_>, usize)| match members.of() {
        CollectionType::List => vec![cell(rank.to_string()), cell(member.value())],
        CollectionType::Set => vec![cell(member.name())],
        CollectionType::SortedSet => vec![cell(member.name()), cell(member.score().to_string())],
        _ => vec![cell(member.name()), cell(member.value())],
    };
    let columns: &[&str] = match members.of() {
        CollectionType::List => &["index", "element"],
        CollectionType::Set => &["member"],
        CollectionType::SortedSet => &["member", "score"],
        _ => &["field", "value"],
    };
    let ranked = members.range(first..end).zip(first..);
    let rows = ranked.filter(|(member, _)| members.shows(member)).map(row).collect();
    let next = (end < members.ranks()).then(|| end.to_string());
    Some(CollectionPage { columns, rows, members: length(members), next })
}

/// Returns the page that begins at the id `cursor`, or `None` if that is no id.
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
