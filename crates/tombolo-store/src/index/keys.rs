//! Sorted keys, packed into one block of memory.
//!
//! Keys that are adjacent in byte order tend to have a common prefix. A block stores that prefix
//! once, followed by the suffix of each key. Blocks are immutable: a changed one is packed from
//! runs of old keys and the new one.

use std::cmp::Ordering;

/// Granularity of block sizes. Blocks are 8 bytes shorter than a multiple of this, which matches
/// glibc's block sizes. With such coarse steps, the block that an insert frees has the size that
/// another insert needs.
const SIZE_STEP: usize = 64;

/// A set of keys that owns its memory.
pub(super) struct KeyBlock {
    /// The end offsets of the suffixes, then the common prefix, then the suffixes.
    block: Box<[u8]>,
    /// Length of the common prefix. A `u32`, because this struct is most of the size of a leaf.
    prefix: u32,
    count: u16,
    width: OffsetWidth,
}

/// Encoding of the end offsets of the suffixes.
#[derive(Clone, Copy)]
enum OffsetWidth {
    /// All suffixes have the same length, which is stored once, in four bytes. Keys are often
    /// numbers or digests, for which separate ends would take more space than anything else in the
    /// index.
    Uniform,
    Two,
    Four,
}

impl OffsetWidth {
    /// Number of bytes that `count` end offsets take.
    fn of(self, count: usize) -> usize {
        match self {
            OffsetWidth::Uniform => 4 * count.min(1),
            OffsetWidth::Two => 2 * count,
            OffsetWidth::Four => 4 * count,
        }
    }
}

/// A borrowed range of sorted keys. Taking a part of it does not touch the keys' memory.
#[derive(Clone, Copy)]
pub(crate) struct KeyRun<'a> {
    prefix: &'a [u8],
    /// The bytes of the suffixes. The slice may also contain suffixes of keys outside the run.
    suffixes: &'a [u8],
    /// Offset of the first suffix.
    start: usize,
    ends: EndOffsets<'a>,
}

/// The end offset of each suffix.
#[derive(Clone, Copy)]
enum EndOffsets<'a> {
    Uniform { length: usize, count: usize },
    Two(&'a [[u8; 2]]),
    Four(&'a [[u8; 4]]),
}

/// A key split into prefix and suffix.
type SplitKey<'a> = (&'a [u8], &'a [u8]);

impl Default for KeyBlock {
    fn default() -> KeyBlock {
        KeyBlock { block: Box::default(), prefix: 0, count: 0, width: OffsetWidth::Uniform }
    }
}

impl KeyBlock {
    /// Size in bytes, without the common prefix.
    pub(super) fn size(&self) -> usize {
        self.block.len() - self.prefix as usize
    }

    /// All keys.
    pub(super) fn all(&self) -> KeyRun<'_> {
        let count = usize::from(self.count);
        let (ends, rest) = self.block.split_at(self.width.of(count));
        let (prefix, suffixes) = rest.split_at(self.prefix as usize);
        let ends = match self.width {
            OffsetWidth::Uniform => {
                let length = ends.first_chunk().map_or(0, |end| u32::from_le_bytes(*end) as usize);
                EndOffsets::Uniform { length, count }
            }
            OffsetWidth::Two => EndOffsets::Two(ends.as_chunks().0),
            OffsetWidth::Four => EndOffsets::Four(ends.as_chunks().0),
        };
        KeyRun { prefix, suffixes, start: 0, ends }
    }

    /// Packs the keys of `runs`, which must be consecutive.
    pub(super) fn pack(runs: &[KeyRun<'_>]) -> KeyBlock {
        BlockLayout::of(runs).pack()
    }
}

/// Layout of a block that will contain the keys of some consecutive runs.
pub(super) struct BlockLayout<'r, 'a> {
    runs: &'r [KeyRun<'a>],
    /// Length of the common prefix.
    prefix: usize,
    count: usize,
    /// Sum of the lengths of all suffixes.
    suffixes: usize,
    width: OffsetWidth,
}

impl<'r, 'a> BlockLayout<'r, 'a> {
    pub(super) fn of(runs: &'r [KeyRun<'a>]) -> BlockLayout<'r, 'a> {
        let mut some = runs.iter().filter(|run| !run.is_empty());
        // In sorted order, the common prefix of the first and the last key is that of all keys.
        let ends = some.clone().next().zip(some.clone().next_back());
        let prefix = ends.map_or(0, |(head, tail)| common_prefix(head.first(), tail.last()));
        let count = runs.iter().map(KeyRun::len).sum();
        let suffixes = runs.iter().map(KeyRun::total_length).sum::<usize>() - count * prefix;
        let length = ends.and_then(|(head, _)| head.uniform_length());
        let width = match suffixes {
            _ if some.all(|run| length.is_some() && run.uniform_length() == length) => {
                OffsetWidth::Uniform
            }
            0..=0xffff => OffsetWidth::Two,
            _ => OffsetWidth::Four,
        };
        BlockLayout { runs, prefix, count, suffixes, width }
    }

    /// Number of keys.
    pub(super) fn len(&self) -> usize {
        self.count
    }

    /// Size of the block in bytes, without the common prefix.
    pub(super) fn size(&self) -> usize {
        self.width.of(self.count) + self.suffixes
    }

    pub(super) fn pack(self) -> KeyBlock {
        let Some(first) = self.runs.iter().find(|run| !run.is_empty()) else {
            return KeyBlock::default();
        };
        let prefix = u32::try_from(self.prefix).expect("a key is shorter than 4 GiB");
        let count = u16::try_from(self.count).expect("a node has some hundred keys");
        let used = self.prefix + self.size();
        let mut block = Vec::with_capacity((used + 8).next_multiple_of(SIZE_STEP) - 8);
        self.write_ends(&mut block);
        let (head, tail) = beginning(first.first(), self.prefix);
        block.extend_from_slice(head);
        block.extend_from_slice(tail);
        self.runs.iter().for_each(|run| run.write(self.prefix, &mut block));
        block.resize(block.capacity(), 0);
        KeyBlock { block: block.into(), prefix, count, width: self.width }
    }

    fn write_ends(&self, block: &mut Vec<u8>) {
        u32::try_from(self.suffixes).expect("the keys of a node are shorter than 4 GiB");
        let lengths = self.runs.iter().flat_map(|run| run.lengths());
        let ends = lengths.scan(0, |end, length| {
            *end += length - self.prefix;
            Some(*end)
        });
        match self.width {
            OffsetWidth::Uniform => {
                ends.take(1).for_each(|end| block.extend((end as u32).to_le_bytes()))
            }
            OffsetWidth::Two => ends.for_each(|end| block.extend((end as u16).to_le_bytes())),
            OffsetWidth::Four => ends.for_each(|end| block.extend((end as u32).to_le_bytes())),
        }
    }
}

impl<'a> KeyRun<'a> {
    /// A run of one key.
    pub(super) fn one(key: &'a [u8]) -> KeyRun<'a> {
        let ends = EndOffsets::Uniform { length: key.len(), count: 1 };
        KeyRun { prefix: &[], suffixes: key, start: 0, ends }
    }

    pub(super) fn len(&self) -> usize {
        match self.ends {
            EndOffsets::Uniform { count, .. } => count,
            EndOffsets::Two(ends) => ends.len(),
            EndOffsets::Four(ends) => ends.len(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The stored prefix. The keys may have more than that in common.
    pub(crate) fn prefix(&self) -> &'a [u8] {
        self.prefix
    }

    /// The rest of each key after the prefix.
    pub(crate) fn suffixes(self) -> impl DoubleEndedIterator<Item = &'a [u8]> {
        (0..self.len()).map(move |at| self.suffix(at))
    }

    /// A copy of the first key.
    pub(super) fn first_key(&self) -> Vec<u8> {
        let (prefix, suffix) = self.first();
        [prefix, suffix].concat()
    }

    fn first(&self) -> SplitKey<'a> {
        (self.prefix, self.suffix(0))
    }

    fn last(&self) -> SplitKey<'a> {
        (self.prefix, self.suffix(self.len() - 1))
    }

    /// Splits the run before the key at `at`.
    pub(super) fn split(self, at: usize) -> (KeyRun<'a>, KeyRun<'a>) {
        let (left, right) = match self.ends {
            EndOffsets::Uniform { length, count } => (
                EndOffsets::Uniform { length, count: at },
                EndOffsets::Uniform { length, count: count - at },
            ),
            EndOffsets::Two(ends) => (EndOffsets::Two(&ends[..at]), EndOffsets::Two(&ends[at..])),
            EndOffsets::Four(ends) => {
                (EndOffsets::Four(&ends[..at]), EndOffsets::Four(&ends[at..]))
            }
        };
        (KeyRun { ends: left, ..self }, KeyRun { start: self.begin(at), ends: right, ..self })
    }

    /// Number of keys less than `key`.
    pub(super) fn below(&self, key: &[u8]) -> usize {
        self.count_first(key, |suffix, rest| suffix < rest)
    }

    /// Number of keys less than or equal to `key`.
    pub(super) fn up_to(&self, key: &[u8]) -> usize {
        self.count_first(key, |suffix, rest| suffix <= rest)
    }

    /// True if the key at `at` equals `key`.
    pub(super) fn has(&self, at: usize, key: &[u8]) -> bool {
        at < self.len() && key.strip_prefix(self.prefix) == Some(self.suffix(at))
    }

    fn count_first(&self, key: &[u8], is_first: impl Fn(&[u8], &[u8]) -> bool) -> usize {
        // If `key` does not begin with the prefix, comparing it with the prefix decides for all
        // keys at once.
        let (head, rest) = key.split_at(key.len().min(self.prefix.len()));
        match head.cmp(self.prefix) {
            Ordering::Less => 0,
            Ordering::Greater => self.len(),
            Ordering::Equal => {
                let mut low = 0;
                let mut high = self.len();
                while low < high {
                    let middle = low.midpoint(high);
                    if is_first(self.suffix(middle), rest) {
                        low = middle + 1;
                    } else {
                        high = middle;
                    }
                }
                low
            }
        }
    }

    fn suffix(&self, at: usize) -> &'a [u8] {
        &self.suffixes[self.begin(at)..self.begin(at + 1)]
    }

    /// Offset of the suffix `at`, which is the end of the one before.
    fn begin(&self, at: usize) -> usize {
        match (self.ends, at.checked_sub(1)) {
            (_, None) => self.start,
            (EndOffsets::Uniform { length, .. }, _) => self.start + at * length,
            (EndOffsets::Two(ends), Some(before)) => usize::from(u16::from_le_bytes(ends[before])),
            (EndOffsets::Four(ends), Some(before)) => u32::from_le_bytes(ends[before]) as usize,
        }
    }

    /// Lengths of the complete keys.
    fn lengths(self) -> impl Iterator<Item = usize> {
        self.suffixes().map(move |suffix| self.prefix.len() + suffix.len())
    }

    /// The length of the complete keys, if it is the same for all.
    fn uniform_length(&self) -> Option<usize> {
        if let EndOffsets::Uniform { length, .. } = self.ends {
            return Some(self.prefix.len() + length);
        }
        let first = self.lengths().next()?;
        self.lengths().all(|length| length == first).then_some(first)
    }

    /// Sum of the lengths of the complete keys.
    fn total_length(&self) -> usize {
        self.len() * self.prefix.len() + self.begin(self.len()) - self.start
    }

    /// Appends the rest of each key after its first `prefix` bytes, which all keys have in common.
    fn write(&self, prefix: usize, block: &mut Vec<u8>) {
        if prefix == self.prefix.len() {
            return block.extend_from_slice(&self.suffixes[self.start..self.begin(self.len())]);
        }
        let more = self.prefix.get(prefix..).unwrap_or_default();
        let less = prefix.saturating_sub(self.prefix.len());
        for suffix in self.suffixes() {
            block.extend_from_slice(more);
            block.extend_from_slice(&suffix[less..]);
        }
    }
}

/// The shortest key that is greater than all of `left`, and not greater than any of `right`.
pub(super) fn separator(left: KeyRun<'_>, right: KeyRun<'_>) -> Vec<u8> {
    let same = common_prefix(left.last(), right.first());
    let (head, tail) = beginning(right.first(), same + 1);
    [head, tail].concat()
}

/// The first `length` bytes of a key.
fn beginning<'a>((head, tail): SplitKey<'a>, length: usize) -> SplitKey<'a> {
    let in_head = head.len().min(length);
    (&head[..in_head], &tail[..length - in_head])
}

/// Length of the common prefix of two keys.
fn common_prefix(one: SplitKey<'_>, other: SplitKey<'_>) -> usize {
    let (short, long) = if one.0.len() < other.0.len() { (one, other) } else { (other, one) };
    let (head, rest) = long.0.split_at(short.0.len());
    let in_head = equal_bytes(short.0, head);
    if in_head < head.len() {
        return in_head;
    }
    let in_rest = equal_bytes(short.1, rest);
    if in_rest < rest.len() {
        return in_head + in_rest;
    }
    long.0.len() + equal_bytes(&short.1[rest.len()..], long.1)
}

/// Number of equal bytes at the beginning of both slices.
fn equal_bytes(one: &[u8], other: &[u8]) -> usize {
    // Comparing 32 bytes at a time is faster than comparing single bytes, and keys may be long.
    const PIECE: usize = 32;
    let pieces = one.chunks_exact(PIECE).zip(other.chunks_exact(PIECE));
    let equal = pieces.take_while(|(one, other)| one == other).count() * PIECE;
    let bytes = one[equal..].iter().zip(&other[equal..]);
    equal + bytes.take_while(|(one, other)| one == other).count()
}

#[cfg(test)]
mod tests;
