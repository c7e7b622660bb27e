//! The place at which a command has read, kept for the edit that follows.
//!
//! Most writes read their member first. For example, `HSET h f 2` must know whether `f` exists, and
//! `RPOP q` returns the element that it removes. Both would hash the name, decode the frames of the
//! page and search it twice: once for the read, and once for the edit.
//!
//! So the read leaves a [`RowCursor`], and the edit gets it as part of its [`Address`].
//! [`Page::for_edit`] then takes the frames from the cursor, and [`Page::find_for_edit`] the
//! position. An edit of another member in the same page, as in `LPUSH`, reuses only the frames. An
//! edit of another page ignores the cursor.
//!
//! Invariant: the page of a cursor has neither changed nor been freed since the read, because the
//! cursor recognises it by its place in memory. So a cursor serves at most one change of a page.

use super::{Address, Anchor, At, Found, Kind, Page, Spot};
use std::ops::Range;

/// Length of the longest name that a cursor keeps. For a longer one, the edit searches again.
const MAX_NAME: usize = 128;

/// The result of a search in a page. It does not borrow the page.
pub(crate) struct RowCursor {
    /// The decoded page, without its bytes and its processes.
    frames: Page<'static>,
    /// The memory of the page's bytes. No slice has the address 0, which stands for no page.
    memory: Range<usize>,
    /// The memory of the page's list of processes, which lies among those bytes.
    processes: Range<usize>,
    order: u64,
    name: [u8; MAX_NAME],
    /// `None` if the cursor has no name.
    name_length: Option<usize>,
    /// The position of the member, or else the position at which it would lie.
    found: Result<At, At>,
}

#[inline(always)]
fn memory_of(bytes: &[u8]) -> Range<usize> {
    bytes.as_ptr().addr()..bytes.as_ptr().addr() + bytes.len()
}

#[inline(always)]
fn position(found: &Found<'_, '_>) -> Result<At, At> {
    found.as_ref().map(|row| row.at).map_err(|at| *at)
}

impl Default for RowCursor {
    /// Returns a cursor that lies in no page.
    fn default() -> RowCursor {
        let frames = Page::new(Kind::Index, Anchor::NONE, &[]);
        RowCursor {
            found: Err(frames.start()),
            frames,
            memory: 0..0,
            processes: 0..0,
            order: 0,
            name: [0; MAX_NAME],
            name_length: None,
        }
    }
}

impl RowCursor {
    /// Keeps the result of a search for `spot` in `page`. A cursor is too large to be built anew.
    #[inline(always)]
    pub(crate) fn set(&mut self, page: &Page<'_>, spot: Spot<'_>, found: &Found<'_, '_>) {
        self.frames = page.with_bytes(&[], &[]);
        self.memory = memory_of(page.bytes);
        self.processes = memory_of(page.processes.as_flattened());
        self.order = spot.order;
        self.found = position(found);
        self.name_length = self.name.get_mut(..spot.name.len()).map(|name| {
            name.copy_from_slice(spot.name);
            name.len()
        });
    }

    /// Makes the cursor one that lies in no page.
    #[inline(always)]
    pub(crate) fn clear(&mut self) {
        self.memory = 0..0;
        self.name_length = None;
    }

    /// Returns the [`Spot::order`] of this member, if it is the one that was sought.
    #[inline(always)]
    pub(super) fn order_of(&self, kind: Kind, name: &[u8]) -> Option<u64> {
        let sought = &self.name[..self.name_length?];
        (sought == name && self.frames.kind == kind).then_some(self.order)
    }

    #[inline(always)]
    fn is_in(&self, bytes: &[u8]) -> bool {
        self.memory == memory_of(bytes)
    }
}

impl<'a> Page<'a> {
    /// Does the same as [`Page::new`] for an edit of the record at `address`.
    #[inline(always)]
    pub(crate) fn for_edit(address: &Address<'_>, anchor: Anchor, bytes: &'a [u8]) -> Page<'a> {
        let Some(cursor) = address.cursor.filter(|cursor| cursor.is_in(bytes)) else {
            return Page::new(address.kind, anchor, bytes);
        };
        let RowCursor { frames, memory, processes, .. } = cursor;
        let list = match processes.is_empty() {
            true => &[][..],
            false => &bytes[processes.start - memory.start..processes.end - memory.start],
        };
        let page = frames.with_bytes(bytes, list.as_chunks().0);
        debug_assert!(page == Page::new(address.kind, anchor, bytes), "the page is unchanged");
        page
    }

    /// Does the same as [`Page::find`] for an edit of the record at `address`.
    #[inline(always)]
    pub(crate) fn find_for_edit(&self, address: &Address<'_>) -> Found<'_, 'a> {
        match address.cursor {
            Some(cursor) if address.is_at_cursor && cursor.is_in(self.bytes) => {
                debug_assert!(cursor.found == position(&self.find(address.spot)));
                cursor.found.map(|at| self.row(at))
            }
            _ => self.find(address.spot),
        }
    }

    /// Returns a page with the same frames that borrows other memory.
    #[inline(always)]
    fn with_bytes<'b>(&self, bytes: &'b [u8], processes: &'b [[u8; 8]]) -> Page<'b> {
        Page {
            kind: self.kind,
            anchor: self.anchor,
            bytes,
            rows: self.rows,
            continued: self.continued,
            counts: self.counts,
            present: self.present,
            shift: self.shift,
            processes,
            cells: self.cells,
            payloads: self.payloads,
            stride: self.stride,
            bases: self.bases,
            offsets: self.offsets,
            widths: self.widths,
        }
    }
}
