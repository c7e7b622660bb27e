//! Sets. Each member is a record of its own, so this is an add-wins set (an OR-Set).
//!
//! For example, node A runs `SREM s m` while node B runs `SADD s m`. A's delete removes only the
//! version that A had seen, so `m` is in the merged set.
//!
//! In a bag table, which has several values under each key, the same methods work on those values
//! (`bag.rs`).

use super::editor::Editor;
use crate::encoding::CollectionType;
use crate::error::TxResult;
use crate::transaction::Transaction;

/// A set that a transaction changes; from [`Transaction::set_mut`].
///
/// Each method sees the effects of the earlier calls, and can fail with the errors of any write of
/// a [`Transaction`].
pub struct SetMut<'t, 'a>(Open<'t, 'a>);

enum Open<'t, 'a> {
    Collection(Editor<'t, 'a>),
    /// A key of a bag table, whose values are treated as the members of a set.
    Objects(&'t mut Transaction<'a>, &'t [u8]),
}

impl<'a> Transaction<'a> {
    /// Opens the set under `key` for changes. A missing key is a set without members.
    ///
    /// # Errors
    ///
    /// [`WrongType`](crate::TransactionError::WrongType) if the key holds another type.
    pub fn set_mut<'t>(&'t mut self, key: &'t [u8]) -> TxResult<SetMut<'t, 'a>> {
        if self.has_sets() {
            return Ok(SetMut(Open::Objects(self, key)));
        }
        Editor::open(self, key, CollectionType::Set).map(Open::Collection).map(SetMut)
    }

    /// Calls `visit` once for each of `members`, with true if the set under `key` contains it.
    ///
    /// # Errors
    ///
    /// [`WrongType`](crate::TransactionError::WrongType) if the key holds another type.
    #[inline]
    pub fn set_has<'m>(
        &mut self,
        key: &[u8],
        mut members: impl Iterator<Item = &'m [u8]>,
        mut visit: impl FnMut(bool),
    ) -> TxResult<()> {
        if self.has_sets() {
            return members.try_for_each(|member| self.has_object(key, member).map(&mut visit));
        }
        self.read_elements(key, CollectionType::Set, |set| {
            members.for_each(|member| visit(set.get(member).is_some()));
        })
    }
}

impl SetMut<'_, '_> {
    /// Adds a member. Returns true if it is new.
    pub fn insert(&mut self, member: &[u8]) -> TxResult<bool> {
        match &mut self.0 {
            Open::Collection(editor) => editor.insert(member, &[], None),
            Open::Objects(transaction, key) => transaction.add_object(key, member),
        }
    }

    /// Adds a member without looking it up, which is faster when a set is loaded. A member that
    /// exists already may move to the end of the order in which a small set lists its members.
    pub fn append(&mut self, member: &[u8]) -> TxResult<()> {
        match &mut self.0 {
            Open::Collection(editor) => editor.append(member, &[], None),
            Open::Objects(transaction, key) => transaction.add_object(key, member).map(drop),
        }
    }

    /// Removes a member. Returns true if it was there.
    ///
    /// In a bag and inside [`Transaction::with_lease`], removes only the copy that the lease has
    /// added, and returns true if there was one. The member stays while another owner has a copy.
    pub fn remove(&mut self, member: &[u8]) -> TxResult<bool> {
        match &mut self.0 {
            Open::Collection(editor) => editor.remove(member),
            Open::Objects(transaction, key) => transaction.remove_object(key, member),
        }
    }
}
