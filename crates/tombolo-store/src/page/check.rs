//! Validation of pages that come from a peer or from a file.
//!
//! The code that reads and edits pages trusts their bytes. A length that points beyond its row
//! would make it panic, and an element in the wrong order could never be found again. So a foreign
//! page passes two checks:
//!
//! - [`Page::check`] verifies the structure. After that, reading any row cannot panic.
//! - [`Page::is_editable`] verifies what edits rely on: the elements are sorted, the hash bytes in
//!   the directory and the flags in the header agree with them, and packing each row again gives
//!   the same bytes.
//!
//! A page that passes only the first check cannot be linked into a collection as it is (*adopted*),
//! but is still usable: its records are merged one by one.
//!
//! Invariant: [`check_row`] consumes the same parts of a row as `RowRef::new` and the methods of
//! `RowRef` do. A change of the row format must change both.

use super::row::{
    CONFIG_VERSION, DERIVED, EXPIRY, HAS_FLAGS, HAS_NUMBERS, INCREMENTS, LONG, ORIGIN, ORIGINAL,
    ORIGINAL_ORIGIN, OWNER, PackedRow, RecordAddress, RecordChange, SEVERAL, TOMBSTONE, VERBATIM,
    WRITER, rows_in,
};
use super::{Anchor, ELEMENT_COUNT, HAS_PROCESSES, HEADER, Page, PageBases, PageKind, header_of};
use std::slice;
use tombolo_core::EntryRef;
use tombolo_data::encoding::CollectionType::{Counter, Hash, List, Set, SortedSet, Stream};
use tombolo_data::encoding::{CounterShard, Subkey, TtlRecord, try_take_number};

impl<'a> Page<'a> {
    /// Validates the structure of the page `bytes`. Returns its number of rows, or `None` if it is
    /// malformed. Empty bytes are a valid page without rows.
    pub(crate) fn check(kind: PageKind, anchor: &'a Anchor, bytes: &'a [u8]) -> Option<usize> {
        if bytes.is_empty() {
            return Some(0);
        }
        let header = header_of(bytes);
        let elements = usize::from(header & ELEMENT_COUNT);
        let processes = match header & HAS_PROCESSES {
            0 => 0,
            _ => HEADER + 8 * usize::from(header_of(&bytes[HEADER..])),
        };
        let directory = 2 * elements.checked_sub(1)? + if kind.is_hashed() { elements } else { 0 };
        if bytes.len() < HEADER + processes + kind.base_length() + directory {
            return None;
        }
        let page = Page::new(kind, anchor, bytes);
        let mut rows = 0;
        for rank in 0..elements {
            let cell = page.cells.get(page.start_of(rank)..page.end_of(rank))?;
            rows += check_cell(page.bases, cell)?;
        }
        Some(rows)
    }

    /// Returns true if the page is exactly what this crate would have written, and no record has
    /// siblings. The page must have passed [`Page::check`], and `records` must yield the unpacked
    /// record of each row, in order.
    pub(crate) fn is_editable<'r>(
        &self,
        records: &mut impl Iterator<Item = (Subkey<'r>, EntryRef<'r>)>,
    ) -> bool {
        let mut previous = None;
        let mut tails = Vec::new();
        (0..self.len).all(|rank| {
            let cell = self.cell(rank);
            let is_shared = cell[0] == SEVERAL;
            let mut sort_key = None;
            tails.clear();
            let has_valid_rows = rows_in(cell).all(|row| {
                let Some((subkey, version)) = records.next() else { return false };
                let address = RecordAddress::of(subkey);
                tails.extend(is_shared.then_some((address.is_increments, address.tail)));
                sort_key.replace(address.sort_key).is_none_or(|earlier| earlier == address.sort_key)
                    && self.packs_to(&address, &version, row)
            });
            tails.sort_unstable();
            has_valid_rows
                && (!is_shared || tails.len() > 1 && tails.is_sorted_by(|one, next| one < next))
                && self.tags.get(rank).is_none_or(|tag| Some(*tag) == sort_key.map(|it| it.tag()))
                && std::mem::replace(&mut previous, sort_key) < sort_key
        })
    }

    /// Returns true if packing `version` for this page gives the bytes `row`, and the page's header
    /// has the flags that the version needs.
    #[inline]
    fn packs_to(&self, address: &RecordAddress<'_>, version: &EntryRef<'_>, row: &[u8]) -> bool {
        let change = RecordChange::new(address, slice::from_ref(version));
        let mut packed = PackedRow::new();
        let is_packed = address.kind == self.bases.kind
            && change.header_flags() & !self.header == 0
            && packed.pack(self.bases, &change, version);
        // An empty piece may have a dangling address, for which `memcmp` is very slow.
        let mut pieces = packed.pieces().into_iter().filter(|piece| !piece.is_empty());
        is_packed && pieces.try_fold(row, <[u8]>::strip_prefix).is_some_and(<[u8]>::is_empty)
    }
}

/// Returns the number of rows in `cell`, the bytes of one element, if all rows are well-formed.
#[inline]
fn check_cell(bases: PageBases<'_>, cell: &[u8]) -> Option<usize> {
    let [SEVERAL, rows @ ..] = cell else { return check_row(bases, cell).map(|()| 1) };
    let mut rest = rows;
    let mut count = 0;
    while count == 0 || !rest.is_empty() {
        let length = usize::try_from(try_take_number(&mut rest)?).ok()?;
        check_row(bases, rest.split_off(..length)?)?;
        count += 1;
    }
    Some(count)
}

/// Returns `None` if the row is malformed. A row with the flag [`DERIVED`] is refused too: a node
/// computes such rows from siblings for its own readers, and never sends them.
#[inline]
fn check_row(bases: PageBases<'_>, row: &[u8]) -> Option<()> {
    let (&first, mut rest) = row.split_first()?;
    let flags = if first & HAS_FLAGS == 0 { 0 } else { try_take_number(&mut rest)? };
    let flags = u32::try_from(flags).ok().filter(|flags| *flags < 2 * INCREMENTS)?;
    let has = |flag| flags & flag != 0;
    let length = match first & SEVERAL {
        LONG => try_take_number(&mut rest)?,
        SEVERAL => return None,
        short => short.into(),
    };
    let has_numbers = first & HAS_NUMBERS != 0;
    let (name_length, numbers) = match bases.kind {
        PageKind::TtlRecord if length > 0 || has_numbers => return None,
        _ if !has_numbers => (length, 0),
        PageKind::Of(Counter | List | Stream) => (0, 1),
        PageKind::Of(Set) => ((1..=8).contains(&length).then_some(length)?, 0),
        _ => (length, 2),
    };
    rest.split_off(..usize::try_from(name_length).ok()?)?;
    skip_numbers(&mut rest, numbers)?;
    let may_have_increments = matches!(bases.kind, PageKind::Of(Hash | SortedSet));
    if has(DERIVED)
        || has(ORIGINAL_ORIGIN) && !has(ORIGINAL)
        || has(INCREMENTS) && !may_have_increments
    {
        return None;
    }
    if flags != 0 {
        check_marks(bases, flags, &mut rest)?;
    }
    // The lowest bit of a version's first number says that no further numbers follow. Test it in
    // the first byte, exactly as readers do.
    let is_short = rest.first()? & 1 == 1;
    skip_numbers(&mut rest, if is_short { 1 } else { 3 })?;
    let is_increments = has(INCREMENTS) || may_have_increments && has_numbers;
    match bases.kind {
        _ if has(VERBATIM | TOMBSTONE) => true,
        PageKind::TtlRecord => TtlRecord::is_packed(rest),
        kind => kind != PageKind::Of(Counter) && !is_increments || CounterShard::is_packed(rest),
    }
    .then_some(())
}

#[inline(never)]
fn check_marks(bases: PageBases<'_>, flags: u32, rest: &mut &[u8]) -> Option<()> {
    for mark in [WRITER, ORIGIN, OWNER, EXPIRY, ORIGINAL, ORIGINAL, ORIGINAL_ORIGIN, CONFIG_VERSION]
    {
        if flags & mark == 0 {
            continue;
        }
        let number = try_take_number(rest)?;
        let is_process = mark & (WRITER | ORIGIN | OWNER | ORIGINAL_ORIGIN) != 0;
        if is_process && number >= bases.processes().len() as u64 {
            return None;
        }
    }
    Some(())
}

#[inline]
fn skip_numbers(rest: &mut &[u8], count: usize) -> Option<()> {
    (0..count).try_for_each(|_| try_take_number(rest).map(drop))
}
