//! Lists. Each element is a record whose name is its [`ListPosition`], so concurrent pushes never
//! overwrite each other.
//!
//! For example, `RPUSH l a b` and a concurrent `RPUSH l x y` merge to `a b x y` or `x y a b`, the
//! same on every node. A pop deletes the element's record. To read a list, use
//! [`Transaction::elements`].

use super::Elements;
use super::editor::Editor;
use crate::encoding::{Bytes, CollectionType, ListPosition};
use crate::error::TxResult;
use crate::records::Element;
use crate::transaction::Transaction;

/// An end of a list.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub enum End {
    /// The head: the end with the index 0.
    Left,
    /// The tail.
    Right,
}

/// A list that a transaction changes; from [`Transaction::list_mut`].
///
/// Each method sees the effects of the earlier calls, and can fail with the errors of any write of
/// a [`Transaction`].
pub struct ListMut<'t, 'a>(Editor<'t, 'a>);

/// Pushes many elements on the right of a list; from [`Transaction::list_appender`]. Unlike
/// [`ListMut::push`], this does not read the list again for each call.
pub struct ListAppender<'t, 'a> {
    editor: Editor<'t, 'a>,
    /// The name of the last element.
    last: Option<Bytes<'static>>,
}

impl ListAppender<'_, '_> {
    /// Pushes an element. Fails as a write of the transaction does.
    pub fn push(&mut self, element: &[u8]) -> TxResult {
        self.last = Some(self.editor.push_beyond(self.last.as_deref(), End::Right, element)?);
        Ok(())
    }
}

impl<'a> Transaction<'a> {
    /// Opens the list under `key`, to push many elements on the right one by one.
    ///
    /// # Errors
    ///
    /// [`WrongType`](crate::TransactionError::WrongType) if the key holds another type.
    pub fn list_appender<'t>(&'t mut self, key: &'t [u8]) -> TxResult<ListAppender<'t, 'a>> {
        let mut editor = Editor::open(self, key, CollectionType::List)?;
        let last = editor.outermost(End::Right)?.1.map(|element| Bytes::copied(element.name()));
        Ok(ListAppender { editor, last })
    }

    /// Opens the list under `key` for changes. A missing key is a list without elements.
    ///
    /// # Errors
    ///
    /// [`WrongType`](crate::TransactionError::WrongType) if the key holds another type.
    pub fn list_mut<'t>(&'t mut self, key: &'t [u8]) -> TxResult<ListMut<'t, 'a>> {
        Editor::open(self, key, CollectionType::List).map(ListMut)
    }
}

impl ListMut<'_, '_> {
    /// Returns a snapshot of the elements. Drop it before the next change, which otherwise has to
    /// copy the pages that the snapshot shares.
    pub fn elements(&mut self) -> TxResult<Elements> {
        self.0.elements()
    }

    /// Returns the number of elements.
    pub fn count(&mut self) -> TxResult<usize> {
        self.0.count()
    }

    /// Pushes elements one after the other. Returns the new length.
    pub fn push<'e>(
        &mut self,
        end: End,
        elements: impl Iterator<Item = &'e [u8]>,
    ) -> TxResult<usize> {
        self.0.push(end, elements)
    }

    /// Removes up to `count` elements from one end, and passes each to `visit`. Returns their
    /// number.
    pub fn pop(&mut self, end: End, count: usize, mut visit: impl FnMut(&[u8])) -> TxResult<usize> {
        if count == 1 {
            let (_, Some(element)) = self.0.outermost(end)? else { return Ok(0) };
            visit(element.value());
            let name = Bytes::copied(element.name());
            return self.0.remove_known(&name).map(|()| 1);
        }
        let list = self.elements()?;
        let count = count.min(list.len());
        let take = |element: Element<'_>| {
            visit(element.value());
            Bytes::copied(element.name())
        };
        let names: Vec<_> = match end {
            End::Left => list.range(0..count).map(take).collect(),
            End::Right => list.range_back(list.len() - count..list.len()).map(take).collect(),
        };
        drop(list);
        names.iter().try_for_each(|name| self.0.remove_known(name))?;
        Ok(count)
    }

    /// Removes the element with this [name](Element::name), which must be in the list.
    pub fn remove(&mut self, name: &[u8]) -> TxResult {
        self.0.remove_known(name)
    }

    /// Overwrites the element with this [name](Element::name), which must be in the list.
    pub fn replace(&mut self, name: &[u8], value: &[u8]) -> TxResult {
        self.0.put(name, value, None)
    }

    /// Inserts an element so that it has the rank `rank`, or is the last if the list is shorter.
    pub fn insert(&mut self, rank: usize, value: &[u8]) -> TxResult {
        let list = self.elements()?;
        let rank = rank.min(list.len());
        // The name of an inserted element is derived from the name of the element before it. At the
        // head there is no such element, so push on the left instead.
        let Some(previous) = rank.checked_sub(1) else {
            drop(list);
            return self.push(End::Left, [value].into_iter()).map(drop);
        };
        let ranks = previous..list.len().min(rank + 1);
        let mut around = list.range(ranks).map(|element| Bytes::copied(element.name()));
        let before = around.next().unwrap_or_default();
        let after = around.next();
        drop(around);
        drop(list);
        let transaction = &mut self.0.transaction;
        let unique = transaction.unique_above(0);
        let name =
            ListPosition::between(&before, after.as_deref(), transaction.start.writer, unique);
        debug_assert!(
            *before < *name && after.is_none_or(|after| *name < *after),
            "positions have the order of the list"
        );
        self.0.put(&name, value, None)
    }
}

impl Editor<'_, '_> {
    /// Returns the length of a list, and its element at one end.
    #[inline]
    fn outermost(&mut self, end: End) -> TxResult<(usize, Option<Element<'_>>)> {
        let len = self.count()?;
        let Some(last) = len.checked_sub(1) else { return Ok((0, None)) };
        Ok((len, self.nth(if end == End::Left { 0 } else { last })?))
    }

    /// Pushes elements onto a list. Returns its new length.
    pub(crate) fn push(
        &mut self,
        end: End,
        elements: impl Iterator<Item: AsRef<[u8]>>,
    ) -> TxResult<usize> {
        let (mut len, outermost) = self.outermost(end)?;
        let mut last = outermost.map(|element| Bytes::copied(element.name()));
        for element in elements {
            last = Some(self.push_beyond(last.as_deref(), end, element.as_ref())?);
            len += 1;
        }
        Ok(len)
    }

    /// Pushes an element beyond `last`, the name of the element at that end. Returns its name.
    #[inline(always)]
    fn push_beyond(
        &mut self,
        last: Option<&[u8]>,
        end: End,
        value: &[u8],
    ) -> TxResult<Bytes<'static>> {
        let used = last.and_then(ListPosition::parse).map_or(0, |position| position.number);
        let unique = self.transaction.unique_above(used.unsigned_abs());
        let name =
            ListPosition::pushed(last, self.transaction.start.writer, unique, end == End::Right);
        debug_assert!(last.is_none_or(|last| (*name > *last) == (end == End::Right)));
        self.put(&name, value, None).map(|()| name)
    }
}
