//! Records as readers see them.

use crate::clock::moment;
use std::time::SystemTime;
use tombolo_core::EntryRef;

/// Value and expiry of a key, borrowed while the closure that reads them runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RawRecord<'a> {
    /// The value.
    pub value: &'a [u8],
    /// Expiry in [cluster time](crate::raw::cluster_time). `None` if the value does not expire.
    pub expires: Option<SystemTime>,
}

/// Returns the record that an entry holds; `None` for a tombstone.
#[inline]
pub(crate) fn record<'a>(entry: &EntryRef<'a>) -> Option<RawRecord<'a>> {
    let expires = entry.expires.map(moment);
    entry.value.map(|value| RawRecord { value, expires })
}

/// State of a collection's expiry, as its record with [`Role::Lifetime`](crate::raw::Role) has it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lifetime {
    /// The collection expires at this time.
    Until(SystemTime),
    /// The expiry was removed.
    Unlimited,
    /// The collection has expired, and the leader has confirmed that.
    Ended,
}

impl Lifetime {
    /// Parses the value of a lifetime record. Returns `None` for any other value.
    pub fn parse(value: &[u8]) -> Option<Lifetime> {
        let stored = tombolo_data::encoding::Lifetime::parse(value)?;
        Some(match stored.expires() {
            Some(at) => Lifetime::Until(moment(at)),
            None if stored.has_ended() => Lifetime::Ended,
            None => Lifetime::Unlimited,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tombolo_core::Millis;

    #[test]
    fn a_lifetime_is_running_or_removed_or_ended() {
        let parsed = |stored: tombolo_data::encoding::Lifetime| Lifetime::parse(&stored.to_bytes());
        let running =
            tombolo_data::encoding::Lifetime::default().renewed(Millis(10), Some(Millis(60)));
        assert_eq!(parsed(running), Some(Lifetime::Until(moment(Millis(60)))));
        assert_eq!(parsed(running.renewed(Millis(20), None)), Some(Lifetime::Unlimited));
        assert_eq!(parsed(running.ended()), Some(Lifetime::Ended));
        assert_eq!(Lifetime::parse(b"text"), None);
    }
}
