//! The TTL record of a collection, which says when all its elements expire
//! (rule "Expired collections").
//!
//! If each element had its own expiry, `EXPIRE` would rewrite them all, and would miss elements
//! that another node adds concurrently. So a collection has one extra record with a *deadline*.
//! Once the deadline has passed, readers ignore every element whose HLC timestamp is before it.
//!
//! For example, `h` expires at second 60. At second 90 a client runs `HSET h c 1`, before the old
//! fields were freed. The write replaces the TTL record by one without a deadline, whose *floor* is
//! 60. The floor keeps the old fields hidden, so `h` has only the field `c`.
//!
//! Of concurrent TTL records the greatest wins, which is normally that of the latest command.

use super::{Bytes, RecordRole, Subkey, at_distance, distance, take_number, try_take_number};
use tombolo_core::{Dot, Millis, OriginalWrite, Store};

/// The maximum number of milliseconds by which [`TtlRecord::version`] may be ahead of its command's
/// time.
const MAX_VERSION_LEAD_MS: u64 = 16;

/// The value of a collection's TTL record: when the collection expires, and when an earlier
/// collection under the same key expired.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct TtlRecord {
    /// Decides between concurrent TTL records: the derived order compares this field first, and the
    /// greatest record wins. It is the time of the command that set the deadline, or up to 16 ms
    /// later if the record would otherwise rank below the record that it replaces.
    pub version: Millis,
    /// Expiry time of the collection: from then on, elements written before the deadline are
    /// hidden. [`TtlRecord::NEVER`] if the collection does not expire.
    pub deadline: Millis,
    /// Elements that were written before this time are hidden for good: an earlier collection under
    /// the same key expired then.
    pub floor: Millis,
}

impl Default for TtlRecord {
    #[inline]
    fn default() -> TtlRecord {
        TtlRecord { version: Millis(0), deadline: TtlRecord::NEVER, floor: Millis(0) }
    }
}

impl TtlRecord {
    /// The deadline of a collection that does not expire.
    pub const NEVER: Millis = Millis(u64::MAX);

    /// Parses the value of a record. Returns `None` if the value is not a TTL record.
    #[inline]
    pub fn parse(value: &[u8]) -> Option<TtlRecord> {
        let ([version, deadline, floor], []) = value.as_chunks::<8>() else { return None };
        let time = |bytes: &[u8; 8]| Millis(u64::from_be_bytes(*bytes));
        Some(TtlRecord { version: time(version), deadline: time(deadline), floor: time(floor) })
    }

    /// Returns the greatest TTL record among the siblings of `record`, which is the one in effect.
    /// Also returns its dot, and its original write, whose timestamp is the collection's creation
    /// time.
    pub fn effective(store: &dyn Store, record: &[u8]) -> Option<(TtlRecord, Dot, OriginalWrite)> {
        let mut best = None;
        store.entries(record, &mut |entry| {
            let ttl_record = entry.value.and_then(TtlRecord::parse);
            best = best.max(ttl_record.map(|it| (it, entry.dot, entry.original())));
        });
        best
    }

    /// Returns the dot of the TTL record in effect, if `record` is a TTL record with siblings.
    pub fn winner(store: &dyn Store, record: &[u8]) -> Option<Dot> {
        let mut values = 0;
        let is_ttl_record =
            Subkey::parse(record).is_some_and(|subkey| subkey.role == RecordRole::Ttl);
        if is_ttl_record {
            store.entries(record, &mut |entry| values += usize::from(entry.value.is_some()));
        }
        (values > 1).then(|| TtlRecord::effective(store, record))?.map(|(_, dot, _)| dot)
    }

    /// Encodes the TTL record as the value of its record.
    #[inline]
    pub fn to_bytes(self) -> [u8; 24] {
        let mut bytes = [0; 24];
        for (chunk, number) in bytes.as_chunks_mut::<8>().0.iter_mut().zip(self.times()) {
            *chunk = number.0.to_be_bytes();
        }
        bytes
    }

    /// Returns a compact form of an encoded TTL record, which the store keeps in memory. Returns
    /// `None` if the value cannot be packed.
    ///
    /// The compact form has the distance of the version from `near`, and then the distances of the
    /// deadline and the floor from the version. Most TTL records have no floor, and omit it.
    pub fn pack(value: &[u8], near: Millis) -> Option<Bytes<'static>> {
        let TtlRecord { version, deadline, floor } = TtlRecord::parse(value)?;
        let lead = distance(version.0, near.0);
        let deadline = match deadline {
            TtlRecord::NEVER => 0,
            _ => distance(deadline.0, version.0).checked_add(1)?,
        };
        Some(match floor.0 {
            0 => Bytes::of_numbers([lead, deadline]),
            floor => Bytes::of_numbers([lead, deadline, distance(floor, version.0)]),
        })
    }

    /// Returns true if [`TtlRecord::unpack`] can read these bytes.
    pub fn is_packed(mut packed: &[u8]) -> bool {
        let numbers = std::iter::from_fn(|| try_take_number(&mut packed)).count();
        packed.is_empty() && matches!(numbers, 2 | 3)
    }

    /// Reads the result of [`TtlRecord::pack`].
    #[inline]
    pub fn unpack(mut packed: &[u8], near: Millis) -> TtlRecord {
        let version = Millis(at_distance(take_number(&mut packed), near.0));
        let time = |distance| Millis(at_distance(distance, version.0));
        let deadline = take_number(&mut packed).checked_sub(1).map_or(TtlRecord::NEVER, time);
        let floor = if packed.is_empty() { Millis(0) } else { time(take_number(&mut packed)) };
        TtlRecord { version, deadline, floor }
    }

    #[inline]
    fn times(self) -> [Millis; 3] {
        [self.version, self.deadline, self.floor]
    }

    /// Returns the deadline, or `None` if the collection does not expire.
    #[inline]
    pub fn expires(self) -> Option<Millis> {
        Some(self.deadline).filter(|deadline| *deadline != TtlRecord::NEVER)
    }

    /// Returns the cutoff at `now`: elements that were written before the cutoff are hidden.
    #[inline]
    pub fn cutoff(self, now: Millis) -> Millis {
        // Ignore a floor far in the future: a wrong clock set it, and it would hide all new writes
        // until then.
        let floor = if self.floor.is_far_after(now) { Millis(0) } else { self.floor };
        if self.deadline <= now { floor.max(self.deadline) } else { floor }
    }

    /// Returns the TTL record that a command at `now` writes to set or clear the deadline. Elements
    /// that are hidden now stay hidden, even if the new deadline is later.
    pub fn updated(self, now: Millis, deadline: Option<Millis>) -> TtlRecord {
        let deadline = deadline.unwrap_or(TtlRecord::NEVER);
        // The new record must win against `self`, because another node may concurrently write
        // `self` again. Of two records with equal versions, the later deadline wins. So a record
        // that shortens the TTL needs a higher version.
        let least = self.version.0.saturating_add(u64::from(deadline < self.deadline));
        // The version may run ahead of the clock only a little, and must stay before the deadline.
        let is_near = least <= now.0.saturating_add(MAX_VERSION_LEAD_MS) && least < deadline.0;
        let version = if is_near { now.max(Millis(least)) } else { now };
        TtlRecord { version, deadline, floor: self.cutoff(now) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_read_as_they_are_written() {
        let ttl_record = TtlRecord { version: Millis(1), deadline: Millis(2), floor: Millis(3) };
        assert_eq!(TtlRecord::parse(&ttl_record.to_bytes()), Some(ttl_record));
        let endless = TtlRecord { version: Millis(1 << 50), ..TtlRecord::default() };
        for ttl_record in [ttl_record, endless] {
            let packed = TtlRecord::pack(&ttl_record.to_bytes(), Millis(9)).unwrap();
            assert_eq!(TtlRecord::unpack(&packed, Millis(9)), ttl_record);
        }
        assert_eq!(TtlRecord::parse(&[0; 23]), None);
        assert_eq!(TtlRecord::parse(&[0; 32]), None);
    }

    #[test]
    fn a_ttl_update_before_the_deadline_wins_and_hides_nothing() {
        let first = TtlRecord::default().updated(Millis(10), Some(Millis(60)));
        let updated = first.updated(Millis(50), Some(Millis(3_000)));
        assert!(updated > first);
        assert_eq!(updated.cutoff(Millis(100)), Millis(0));
    }

    #[test]
    fn changes_within_a_millisecond_keep_their_order() {
        let first = TtlRecord::default().updated(Millis(10), Some(Millis(60)));
        let shorter = first.updated(Millis(10), Some(Millis(30)));
        let longer = shorter.updated(Millis(10), Some(Millis(40)));
        assert!(first < shorter && shorter < longer);
        assert_eq!([first, shorter, longer].map(|ttl_record| ttl_record.version.0), [10, 11, 11]);
    }

    #[test]
    fn a_version_is_at_most_16_ms_ahead_of_its_command() {
        let shortened = |version| {
            let first = TtlRecord::default().updated(Millis(version), Some(Millis(900)));
            first.updated(Millis(100), Some(Millis(800))).version
        };
        assert_eq!(shortened(115), Millis(116));
        assert_eq!(shortened(116), Millis(100));
    }

    #[test]
    fn a_new_collection_hides_the_one_that_expired() {
        let first = TtlRecord::default().updated(Millis(10), Some(Millis(60)));
        assert_eq!(first.cutoff(Millis(59)), Millis(0));
        assert_eq!(first.cutoff(Millis(60)), Millis(60));
        let second = first.updated(Millis(70), None);
        assert_eq!((second.deadline, second.cutoff(Millis(80))), (TtlRecord::NEVER, Millis(60)));
    }
}
