//! The conflicts of a typed table.

use super::{Options, Table, Write};
use crate::codec::{DecodeError, EncodesAs};
use crate::model::error::WriteError;
use crate::model::receipt::Acked;
use crate::table::conflict::{Choice, ResolveError};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tombolo_data::Expiry;
use tombolo_status::Conflict;

/// Methods for conflicts, which arise when nodes concurrently write different values to one key.
///
/// The value that resolves a conflict inherits its expiry and its owner from the conflicting
/// values. If you set a TTL or a lease on such a [`Write`], it fails with
/// [`ResolveError::Options`].
impl<K, V> Table<K, V>
where
    K: Serialize + DeserializeOwned,
    V: Serialize + DeserializeOwned,
{
    /// Returns this node's conflict log for the table, oldest entry first. The log lists the values
    /// that merges have discarded, and the conflicts that the policy left unresolved.
    pub fn conflicts(&self) -> Vec<Conflict> {
        self.raw.conflicts()
    }

    /// Returns up to `most` keys that have an unresolved conflict. Such a key keeps all its
    /// conflicting values until you write it, or call [`Table::resolve`]. The list ends early when
    /// the values of its keys add up to 16 MiB.
    pub fn unresolved(&self, most: usize) -> Vec<Result<K, DecodeError>> {
        self.raw.unresolved(most).iter().map(|it| self.codec.decode_key(&it.key)).collect()
    }

    /// Resolves a conflict by hand. `decide` gets the conflicting values of `key`, newest last, and
    /// returns the value that replaces them, or `None` to delete the key.
    ///
    /// The leader applies the result only if the key still has exactly these values, so only one of
    /// several concurrent calls succeeds. The new value gets the latest expiry among the old
    /// values.
    ///
    /// # Errors
    ///
    /// [`ResolveError::OtherSiblings`] if the key has changed meanwhile, or another
    /// [`ResolveError`].
    pub fn resolve<'a, Q>(
        &self,
        key: &Q,
        decide: impl FnOnce(Vec<V>) -> Option<V> + Send + 'a,
    ) -> Write<'a, Acked, ResolveError>
    where
        K: EncodesAs<Q>,
        V: 'a,
        Q: Serialize + ?Sized,
    {
        let key = self.codec.lookup_key::<K, _>(key);
        let codec = self.codec.clone();
        self.call("resolve").write_alone(move |raw, options| async move {
            check(options)?;
            let key = key.map_err(WriteError::from)?;
            let siblings = raw.siblings(&key);
            let decided = || {
                let values = siblings.iter().flat_map(|it| &it.value);
                let values = values.map(|it| codec.decode_value(&key, it));
                let value = decide(values.collect::<Result<_, _>>()?);
                Ok::<_, WriteError>(value.map(|it| codec.value::<V, _>(&it)).transpose()?)
            };
            let value = decided()?;
            let choice = value.as_deref().map_or(Choice::Delete, Choice::Value);
            let seen: Vec<&str> = siblings.iter().map(|it| &*it.dot).collect();
            raw.resolve(&key, choice, Some(&seen), options.ack, options.timeout).await
        })
    }

    /// Reverses how a conflict was resolved, by writing back the newest value that the merge
    /// discarded. If the newest discarded write was a delete, the key is deleted again. Get
    /// `conflict` from [`Table::conflicts`].
    ///
    /// # Errors
    ///
    /// [`ResolveError`], for example if the key has been written since the merge.
    pub fn undo(&self, conflict: &Conflict) -> Write<'static, Acked, ResolveError> {
        let id = conflict.id.clone();
        self.call("undo").write_alone(|raw, options| async move {
            check(options)?;
            raw.undo(&id, options.ack, options.timeout).await
        })
    }
}

fn check(options: Options) -> Result<(), ResolveError> {
    let is_plain =
        options.lease.is_none() && matches!(options.expiry, Expiry::Default | Expiry::Keep);
    is_plain.then_some(()).ok_or(ResolveError::Options)
}
