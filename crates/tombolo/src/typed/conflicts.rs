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

/// Conflicts: values that were written concurrently. A decision has the expiry and the owner that
/// the values give it. A [`Write`] that has others fails with [`ResolveError::Options`].
impl<K, V> Table<K, V>
where
    K: Serialize + DeserializeOwned,
    V: Serialize + DeserializeOwned,
{
    /// Returns the ledger of this node, oldest entry first: the values that merges discarded, and
    /// the keys that they could not decide.
    pub fn conflicts(&self) -> Vec<Conflict> {
        self.raw.conflicts()
    }

    /// Returns at most `most` of the keys that the policy leaves unresolved. They wait for a write
    /// or for [`Table::resolve`]. The list ends with the key at which it has 16 MiB of values.
    pub fn unresolved(&self, most: usize) -> Vec<Result<K, DecodeError>> {
        self.raw.unresolved(most).iter().map(|it| self.codec.decode_key(&it.key)).collect()
    }

    /// Replaces the values of a key with the result of `decide`, which gets them, the newest last.
    /// With `None` the key is deleted. The leader writes only if the key has exactly these values,
    /// so one of several rivals succeeds. The new value expires with the last of the old ones.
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

    /// Undoes the decision of a merge with an ordinary write. It writes the newest value that the
    /// merge discarded. If the newest discarded event was a delete, it deletes the key again.
    ///
    /// # Errors
    ///
    /// [`ResolveError`], which says whether the write was made.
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
