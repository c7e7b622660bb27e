//! Finding a member in a page.
//!
//! - A lookup in a hash, a set or a sorted set compares many tags at a time, and then mostly reads
//!   one name. Only a new member needs its rank, which a binary search finds by hashing some names.
//! - All other pages are searched by bisection. Queues change at their ends, so the search tries
//!   those first.

use super::pack::numbers_in;
use super::row::LONG;
use super::{Page, PageBases, PageKind, RowRef, SortKey};
use crate::fetch::{CACHE_LINE, prefetch_line};
use std::cmp::Ordering;

/// The rank of a member, or else the rank that the member would have.
pub(crate) type SearchResult = Result<usize, usize>;

impl<'a> Page<'a> {
    /// Returns the first row of the member at `sort_key`.
    #[inline(always)]
    pub(crate) fn element(&self, sort_key: SortKey<'_>) -> Option<RowRef<'a>> {
        let is_hashed = self.bases.kind.is_hashed();
        let rank =
            if is_hashed { self.search_tags(sort_key) } else { bisect(&{ *self }, sort_key).ok() };
        Some(self.row(rank?))
    }

    /// Finds the member at `sort_key`. Unless it `may_be_added`, the rank in an error is arbitrary.
    #[inline(always)]
    pub(super) fn find(&self, sort_key: SortKey<'_>, may_be_added: bool) -> SearchResult {
        if !self.bases.kind.is_hashed() {
            return bisect_as(self.bases.kind, self, sort_key);
        }
        match self.search_tags(sort_key) {
            None if may_be_added => bisect(&{ *self }, sort_key),
            found => found.ok_or(0),
        }
    }

    /// Returns the number of members before `sort_key`, whose order need not be that of its name.
    #[inline]
    pub(crate) fn rank(&self, sort_key: SortKey<'_>) -> usize {
        bisect(self, sort_key).unwrap_or_else(|rank| rank)
    }

    #[inline(always)]
    fn search_tags(&self, sort_key: SortKey<'_>) -> Option<usize> {
        // The end of the member is probably needed next.
        prefetch_line(self.ends.as_ptr().wrapping_add(self.len / 2));
        let mut rank = 0;
        loop {
            rank += position_of(sort_key.tag(), &self.tags[rank..])?;
            let has_name = match self.cell(rank) {
                [length @ ..LONG, rest @ ..] => rest[..usize::from(*length)] == *sort_key.name,
                cell => has_name(self.bases, cell, sort_key.name),
            };
            if has_name {
                return Some(rank);
            }
            rank += 1;
        }
    }
}

#[inline(never)]
fn has_name(bases: PageBases<'_>, cell: &[u8], name: &[u8]) -> bool {
    RowRef::first_in(bases, cell).with_text(|text| text == name)
}

#[inline(never)]
fn bisect(page: &Page<'_>, sort_key: SortKey<'_>) -> SearchResult {
    page.bases.kind.specialize(
        #[inline(always)]
        |kind| bisect_as(kind, page, sort_key),
    )
}

#[inline(always)]
fn bisect_as(kind: PageKind, page: &Page<'_>, sort_key: SortKey<'_>) -> SearchResult {
    let numbers = numbers_in(kind, sort_key.name, page.bases.anchor.origin);
    let mut low = 0;
    let mut high = page.len;
    // `ZPOPMIN` and expiry take the first entry of an index.
    if high > 0 && !kind.is_hashed() {
        match compare(&page.row_as(kind, 0), sort_key, numbers) {
            Ordering::Less => low = 1,
            Ordering::Equal => return Ok(0),
            Ordering::Greater => return Err(0),
        }
    }
    if kind.is_hashed() || kind == PageKind::Index {
        prefetch_cells(page.cells);
    }
    while low < high {
        let rank = if kind.is_queue() && high == page.len { high - 1 } else { (low + high) / 2 };
        match compare(&page.row_as(kind, rank), sort_key, numbers) {
            Ordering::Less => low = rank + 1,
            Ordering::Equal => return Ok(rank),
            Ordering::Greater => high = rank,
        }
    }
    Err(low)
}

/// Compares the member of `row` with that at `sort_key`, whose name may consist of `numbers`.
#[inline(always)]
fn compare(row: &RowRef<'_>, sort_key: SortKey<'_>, numbers: Option<[u64; 3]>) -> Ordering {
    match (row.numbered_name(), numbers, row.order()) {
        (Some([a, b, c]), Some([x, y, z]), _) => a.cmp(&x).then(b.cmp(&y)).then(c.cmp(&z)),
        (.., order) if order != sort_key.order => order.cmp(&sort_key.order),
        _ => (*row.name()).cmp(sort_key.name),
    }
}

/// Starts to load some of `bytes`. A search would otherwise wait for one line after the other.
#[inline(always)]
fn prefetch_cells(bytes: &[u8]) {
    // The processor loads pairs of lines. A page that is longer has only one member.
    for pair in bytes[..bytes.len().min(8 << 10)].chunks_exact(2 * CACHE_LINE) {
        prefetch_line(&raw const pair[CACHE_LINE]);
    }
}

/// Returns the index of the first of `tags` that is `tag`.
#[inline(always)]
fn position_of(tag: u8, tags: &[u8]) -> Option<usize> {
    const ONES: u64 = u64::MAX / 0xff;
    let mut rest = tags;
    // The compiler compares such a block in a few instructions.
    while let Some((block, later)) = rest.split_first_chunk::<32>() {
        let mut has = false;
        for other in block {
            has |= *other == tag;
        }
        if has {
            break;
        }
        rest = later;
    }
    while let Some((word, later)) = rest.split_first_chunk() {
        // The lowest byte of `different` that is 0 is the lowest one with a bit in `equal`.
        let different = u64::from_le_bytes(*word) ^ (ONES * u64::from(tag));
        let equal = different.wrapping_sub(ONES) & !different & ONES << 7;
        if equal != 0 {
            return Some(tags.len() - rest.len() + equal.trailing_zeros() as usize / 8);
        }
        rest = later;
    }
    Some(tags.len() - rest.len() + rest.iter().position(|it| *it == tag)?)
}
