//! Places: the names of a list's elements, whose byte order is the order of the list.
//!
//! No place is used twice, so a removed element never returns, and two nodes that push at the same
//! end lose nothing. Elements that one node pushes in a row share one anchor, and so stay together.

use tombolo_core::Incarnation;

/// Length of the place of a pushed element. The place of an inserted element is longer: it begins
/// with the place of the element before it.
const PUSHED: usize = 24;

/// The position of an element that was pushed onto a list.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Place {
    /// Distance from the first element that was ever pushed; negative on the left.
    pub anchor: i64,
    /// The process that pushed the element.
    pub writer: Incarnation,
    /// A number that the process uses only once: ascending, and negated for pushes on the left.
    pub number: i64,
}

impl Place {
    /// Parses the place of an element. For an inserted element, returns the place of the pushed
    /// element that it was inserted behind. `None` if the name is no place.
    pub fn parse(name: &[u8]) -> Option<Place> {
        let (anchor, rest) = name.split_first_chunk()?;
        let (writer, rest) = rest.split_first_chunk()?;
        let (number, _) = rest.split_first_chunk()?;
        let writer = Incarnation(u64::from_be_bytes(*writer));
        Some(Place { anchor: signed(*anchor), writer, number: signed(*number) })
    }

    /// Returns true if the element with this name was pushed on the right, and false if on the
    /// left. `None` if the element was inserted.
    pub fn was_pushed_right(name: &[u8]) -> Option<bool> {
        Place::parse(name).filter(|_| name.len() == PUSHED).map(|place| place.number > 0)
    }

    /// The name of an element that `writer` pushes beside `end`, the name of the last element on
    /// that side. `unique` is an increasing number that the process has not used for any list.
    pub fn pushed(end: Option<&[u8]>, writer: Incarnation, unique: u64, right: bool) -> Vec<u8> {
        let step = if right { 1 } else { -1 };
        let last = end.and_then(Place::parse);
        let is_own_run = end.is_some_and(|end| end.len() == PUSHED)
            && last.is_some_and(|last| last.writer == writer && last.number.signum() == step);
        let anchor = last.map_or(0, |last| last.anchor);
        let anchor = if is_own_run { anchor } else { anchor + step };
        Place { anchor, writer, number: step * unique as i64 }.to_bytes()
    }

    /// The name of an element that `writer` inserts directly after the element `before`. Among
    /// insertions after the same element the newest sorts first, so `unique` must be greater than
    /// [`Place::latest_behind`].
    pub fn behind(before: &[u8], writer: Incarnation, unique: u64) -> Vec<u8> {
        let mut name = before.to_vec();
        // Inverted, so that the newest insertion sorts directly after `before`.
        name.extend_from_slice(&(!unique).to_be_bytes());
        name.extend_from_slice(&writer.0.to_be_bytes());
        name
    }

    /// The number of the latest element that any process inserted directly after `before`, or 0.
    /// `next` is the name of the element that now follows `before`.
    pub fn latest_behind(before: &[u8], next: Option<&[u8]>) -> u64 {
        let inserted = next.and_then(|next| next.strip_prefix(before));
        let number = inserted.and_then(<[u8]>::first_chunk);
        number.map_or(0, |number| !u64::from_be_bytes(*number))
    }

    fn to_bytes(self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(PUSHED);
        bytes.extend_from_slice(&ordered(self.anchor));
        bytes.extend_from_slice(&self.writer.0.to_be_bytes());
        bytes.extend_from_slice(&ordered(self.number));
        bytes
    }
}

/// Encodes a number so that the bytes have the order of the numbers.
fn ordered(number: i64) -> [u8; 8] {
    (number as u64 ^ 1 << 63).to_be_bytes()
}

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
            let name = Place::pushed(end.map(|name| &name[..]), writer, self.1, right);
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

    #[test]
    fn inserted_elements_follow_their_neighbour() {
        let mut list = List::default();
        "ad".chars().for_each(|element| list.push(ME, true, element));
        let first = list.0.keys().next().unwrap().clone();
        list.0.insert(Place::behind(&first, ME, 50), 'c');
        let newest = Place::behind(&first, OTHER, 60);
        list.0.insert(newest.clone(), 'b');
        assert_eq!(list.text(), "abcd");
        list.0.insert(Place::behind(&newest, ME, 70), '+');
        assert_eq!(list.text(), "ab+cd");
    }

    #[test]
    fn the_number_of_an_element_inserted_by_another_origin_is_found() {
        let mut list = List::default();
        "ad".chars().for_each(|element| list.push(ME, true, element));
        let names: Vec<Vec<u8>> = list.0.into_keys().collect();
        let first = &names[0][..];
        assert_eq!(Place::latest_behind(first, None), 0);
        assert_eq!(Place::latest_behind(first, Some(&names[1])), 0);
        let inserted = Place::behind(first, OTHER, 60);
        assert_eq!(Place::latest_behind(first, Some(&inserted)), 60);
        assert_eq!(Place::latest_behind(&inserted, Some(&names[1])), 0);
    }
}
