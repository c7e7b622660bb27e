//! The interface of conflict functions, by which an application resolves concurrent writes.
//!
//! For example, during a network partition one side sets `cart` to `apples`, and the other side to
//! `pears`. After the heal, the key has two [`Sibling`]s. A [`Resolver`] gets both, and may return
//! the [`Resolution`] `apples,pears`.

use std::time::SystemTime;

/// One of several values of a key, written concurrently.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Sibling<'a> {
    /// The value of the sibling.
    pub value: &'a [u8],
    /// The time of the write, by the hybrid logical clock of the table. A write is never earlier
    /// than a write that it has seen.
    pub written: SystemTime,
    /// Expiry time of the value.
    pub expires: Option<SystemTime>,
    /// True if the sibling was itself written to resolve a conflict.
    pub is_resolution: bool,
}

/// The result of a [`Resolver`] for one conflict.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Resolution {
    /// A value that replaces all siblings. The value expires at the latest expiry time of the
    /// siblings, or never if any sibling has no expiry.
    Value(Vec<u8>),
    /// The key is deleted.
    Delete,
    /// The conflict stays unresolved: the key keeps all siblings, readers see the newest one, and
    /// an alarm is raised until a client writes the key.
    KeepBoth,
}

/// A conflict function on stored bytes, for tables with the policy `resolve(NAME)`. It computes one
/// value from the *siblings* of a key, which are the values that were written concurrently.
///
/// Any function of a key and its siblings is a resolver. [`Resolver::resolve`] is called on every
/// node, by readers and before the leader writes the result, with the same siblings in the same
/// order (the newest last). It must be a pure function of its arguments, so that every node shows
/// the same value. A resolver that panics or is not deterministic loses no data: all siblings stay,
/// the newest is read, and an alarm says what is wrong. A resolver should be fast, because reads of
/// a key in conflict wait for it.
///
/// `begin` and `finish` are called around each sync with a peer, for resolvers that keep state for
/// one merge. Both may block, and neither can harm the node.
pub trait Resolver: Send + Sync + 'static {
    /// Called when a sync of the table with a peer begins.
    fn begin(&self, table: &str, peer: &str) {
        let _ = (table, peer);
    }

    /// Resolves the conflict of `key`. `siblings` has at least two values, which are not all equal.
    /// The newest is the last.
    fn resolve(&self, key: &[u8], siblings: &[Sibling<'_>]) -> Resolution;

    /// Called when the sync with the peer is complete.
    fn finish(&self, table: &str, peer: &str) {
        let _ = (table, peer);
    }
}

impl<F> Resolver for F
where
    F: Fn(&[u8], &[Sibling<'_>]) -> Resolution + Send + Sync + 'static,
{
    fn resolve(&self, key: &[u8], siblings: &[Sibling<'_>]) -> Resolution {
        self(key, siblings)
    }
}
