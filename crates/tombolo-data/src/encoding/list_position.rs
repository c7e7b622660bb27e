//! List positions: record names whose byte order is the order of a list.
//!
//! An index cannot be the name of a list's element. Two nodes that push concurrently would choose
//! the same index, and one element would be lost. So each element gets a unique name that sorts
//! between the names of its neighbours.
//!
//! A pushed element is named (anchor, writer, number). For example, a list ends at anchor 4. During
//! a partition, node A pushes `a` and `b`, which get (5, A, 1) and (5, A, 2). Node B pushes `x` and
//! `y`, which get (5, B, 1) and (5, B, 2). The merged list ends with `a b x y`: elements that one
//! node has pushed in a row share an anchor, and so stay together.
//!
//! An inserted element (`LINSERT`) has a longer name: see [`ListPosition::between`].
//!
//! Invariant: no name is used twice, so a new element never collides with a removed one.

use super::Bytes;
use tombolo_core::Incarnation;

/// The length of a pushed element's name, in bytes. The name of an element from `LINSERT` begins
/// with such a name, and continues with one or more *levels*. Like the digits of a decimal
/// fraction, the levels place the element between its neighbours.
const PUSHED_BYTES: usize = 24;

/// The length of one *level* in the name of an inserted element, in bytes. A level has a 64-bit
/// number that decides the order (its *digit*), the process that chose the digit, and a number that
/// this process uses only once.
const LEVEL_BYTES: usize = 24;

/// If elements are inserted one after the other, their sort keys (*digits*) are this far apart.
/// That leaves room for later insertions between them.
const STRIDE: u64 = 1 << 32;

/// The position of an element that was pushed onto a list.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ListPosition {
    /// The main sort key. The first element of a list gets 1 or -1. A push reuses the anchor of the
    /// outermost element if the same writer has pushed that element in the same direction.
    /// Otherwise it takes the next anchor outwards.
    pub anchor: i64,
    /// The process that pushed the element.
    pub writer: Incarnation,
    /// A number that the process uses only once: ascending, and negated for pushes on the left.
    pub number: i64,
}

impl ListPosition {
    /// Parses an element's name. For an inserted element, returns the position of the pushed
    /// element after which it was inserted. Returns `None` if the name is too short.
    #[inline]
    pub fn parse(name: &[u8]) -> Option<ListPosition> {
        let (anchor, rest) = name.split_first_chunk()?;
        let (writer, rest) = rest.split_first_chunk()?;
        let (number, _) = rest.split_first_chunk()?;
        let writer = Incarnation(u64::from_be_bytes(*writer));
        Some(ListPosition { anchor: signed(*anchor), writer, number: signed(*number) })
    }

    /// Returns true if the element with this name was pushed on the right, and false if on the
    /// left. `None` if the element was inserted.
    pub fn was_pushed_right(name: &[u8]) -> Option<bool> {
        ListPosition::parse(name)
            .filter(|_| name.len() == PUSHED_BYTES)
            .map(|position| position.number > 0)
    }

    /// Returns the name for an element that `writer` pushes on the `right` or on the left. `end` is
    /// the name of the outermost element on that side, if the list has any. `unique` must be higher
    /// than all numbers that the process has used before.
    pub fn pushed(
        end: Option<&[u8]>,
        writer: Incarnation,
        unique: u64,
        right: bool,
    ) -> Bytes<'static> {
        let step = if right { 1 } else { -1 };
        let last = end.and_then(ListPosition::parse);
        let is_own_run = end.is_some_and(|end| end.len() == PUSHED_BYTES)
            && last.is_some_and(|last| last.writer == writer && last.number.signum() == step);
        let anchor = last.map_or(0, |last| last.anchor);
        let anchor = if is_own_run { anchor } else { anchor + step };
        ListPosition { anchor, writer, number: step * unique as i64 }.to_bytes()
    }

    /// The name of an element that `writer` inserts between two neighbours. `unique` is a number
    /// that the process has not used for any list.
    ///
    /// The name works like a decimal fraction between two numbers. It copies the 64-bit digits of
    /// `before` until there is a free digit between those of the two neighbours, and ends with that
    /// digit (Logoot: Weiss, Urso and Molli). So billions of insertions in a row need one or two
    /// digits, and no sequence of insertions needs more than one further digit for each 32
    /// insertions.
    pub fn between(
        before: &[u8],
        after: Option<&[u8]>,
        writer: Incarnation,
        unique: u64,
    ) -> Vec<u8> {
        let digit = |level: &[u8]| level.first_chunk().copied().map(u64::from_be_bytes);
        let (pushed, levels) = before.split_at(PUSHED_BYTES.min(before.len()));
        let mut levels = levels.chunks(LEVEL_BYTES);
        let mut name = pushed.to_vec();
        loop {
            let level = levels.next();
            let low = level.and_then(digit);
            let high = after.and_then(|after| after.strip_prefix(&name[..])).and_then(digit);
            let half = high.unwrap_or(u64::MAX).saturating_sub(low.unwrap_or(0)) / 2;
            if half == 0 {
                name.extend_from_slice(level.unwrap_or(&[0; LEVEL_BYTES]));
                continue;
            }
            let free = match (low, high) {
                (Some(low), None) => low + half.min(STRIDE),
                (None, Some(high)) => high - half.min(STRIDE),
                _ => low.unwrap_or(0) + half,
            };
            name.extend_from_slice([free, writer.0, unique].map(u64::to_be_bytes).as_flattened());
            return name;
        }
    }

    #[inline]
    fn to_bytes(self) -> Bytes<'static> {
        Bytes::with_numbers(&[], [ordered(self.anchor), self.writer.0, ordered(self.number)])
    }
}

/// Maps a number to an unsigned one, so that the bytes have the order of the numbers.
#[inline]
fn ordered(number: i64) -> u64 {
    number as u64 ^ 1 << 63
}

#[inline]
fn signed(bytes: [u8; 8]) -> i64 {
    (u64::from_be_bytes(bytes) ^ 1 << 63) as i64
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    const ME: Incarnation = Incarnation(7);
    const OTHER: Incarnation = Incarnation(3);

    /// A list that is built by pushes and inserts.
    #[derive(Default, Clone)]
    struct List(BTreeMap<Vec<u8>, char>, u64);

    impl List {
        fn push(&mut self, writer: Incarnation, right: bool, element: char) {
            let mut names = self.0.keys();
            let end = if right { names.next_back() } else { names.next() };
            self.1 += 1;
            let name =
                ListPosition::pushed(end.map(|name| &name[..]), writer, self.1, right).to_vec();
            self.0.insert(name, element);
        }

        fn text(&self) -> std::string::String {
            self.0.values().collect()
        }
    }

    #[test]
    fn pushes_land_at_their_end() {
        let mut list = List::default();
        for (step, element) in "abcdefghijklmnop".chars().enumerate() {
            let writer = if step % 5 < 3 { ME } else { OTHER };
            let right = step % 3 != 0;
            list.push(writer, right, element);
            let at_end = if right { list.text().pop() } else { list.text().chars().next() };
            assert_eq!(at_end, Some(element));
        }
    }

    #[test]
    fn concurrent_runs_stay_in_one_piece() {
        for right in [true, false] {
            let mut one = List::default();
            one.push(OTHER, right, '.');
            let mut other = one.clone();
            other.1 = 100;
            "abc".chars().for_each(|element| one.push(ME, right, element));
            "xyz".chars().for_each(|element| other.push(OTHER, right, element));
            one.0.extend(other.0);
            let text = one.text();
            let runs = if right { ["abc", "xyz"] } else { ["cba", "zyx"] };
            assert!(runs.iter().all(|run| text.contains(run)), "{text}");
        }
    }

    /// Inserts 2,000 elements, each at the rank that `rank` gives for the length of the list.
    /// Returns the length of the longest name.
    fn longest_name(rank: fn(usize) -> usize) -> usize {
        let first = ListPosition::pushed(None, ME, 1, true).to_vec();
        let mut names =
            vec![first.clone(), ListPosition::pushed(Some(&first), ME, 2, true).to_vec()];
        for unique in 3..2_003 {
            let at = rank(names.len());
            let writer = if unique % 3 == 0 { ME } else { OTHER };
            let after = names.get(at).map(Vec::as_slice);
            names.insert(at, ListPosition::between(&names[at - 1], after, writer, unique));
        }
        assert!(names.is_sorted_by(|one, other| one < other));
        names.iter().map(Vec::len).max().unwrap()
    }

    #[test]
    fn insertions_keep_the_order_and_their_names_stay_short() {
        assert_eq!(longest_name(|_| 1), PUSHED_BYTES + LEVEL_BYTES);
        assert_eq!(longest_name(|len| len), PUSHED_BYTES + LEVEL_BYTES);
        assert_eq!(longest_name(|len| len - 1), PUSHED_BYTES + LEVEL_BYTES);
        assert_eq!(longest_name(|len| (len - 2).max(1)), PUSHED_BYTES + 2 * LEVEL_BYTES);
        assert!(
            longest_name(|len| 1 + (len * len * 7_919 + 13) % 10_007 % len)
                <= PUSHED_BYTES + 2 * LEVEL_BYTES
        );
        // The worst case: always between the last two insertions.
        assert!(longest_name(|len| len / 2) <= PUSHED_BYTES + LEVEL_BYTES * (2 + 2_000 / 32));
    }

    #[test]
    fn an_element_fits_between_concurrent_insertions_and_before_the_lowest_digit() {
        let first = ListPosition::pushed(None, ME, 1, true).to_vec();
        let [one, other] = [OTHER, ME].map(|writer| ListPosition::between(&first, None, writer, 2));
        let middle = ListPosition::between(&one, Some(&other), ME, 3);
        assert!(one < middle && middle < other);
        let lowest = [&first[..], [1, 7, 7].map(u64::to_be_bytes).as_flattened()].concat();
        let lower = ListPosition::between(&first, Some(&lowest), ME, 4);
        assert!(first < lower && lower < lowest);
    }
}
