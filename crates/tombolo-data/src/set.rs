//! Sets: members without values. An addition wins over a removal that had not seen it.

use crate::editor::Editor;
use crate::encoding::CollectionType;
use crate::error::TransactionError;
use crate::transaction::Transaction;

type Done<T> = Result<T, TransactionError>;

/// A set that a transaction changes; from [`Transaction::set_mut`].
///
/// Each method sees the effects of the earlier ones, and fails as a write of the transaction does.
pub struct SetMut<'t, 'a>(Editor<'t, 'a>);

impl<'a> Transaction<'a> {
    /// Opens the set under `key` for changes. A missing key is a set without members.
    ///
    /// # Errors
    ///
    /// [`TransactionError::WrongType`] if the key holds another type.
    pub fn set_mut<'t>(&'t mut self, key: &'t [u8]) -> Done<SetMut<'t, 'a>> {
        Editor::open(self, key, CollectionType::Set).map(SetMut)
    }
}

impl SetMut<'_, '_> {
    /// Adds a member. Returns true if it is new.
    pub fn insert(&mut self, member: &[u8]) -> Done<bool> {
        self.0.insert(member, &[], None)
    }

    /// Removes a member. Returns true if it was there.
    pub fn remove(&mut self, member: &[u8]) -> Done<bool> {
        self.0.remove(member)
    }
}
