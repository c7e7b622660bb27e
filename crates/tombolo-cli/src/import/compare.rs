//! `tombolo import --compare`: compares the source with the cluster, key by key.
//!
//! Equal values can have different dumps, because servers use different encodings. So both dumps
//! are decoded, and reduced to a [`KeyDigest`]. A first pass reads every key of the source. A
//! second pass scans the cluster for keys that the source does not have.
//!
//! Clients may write to a running source during the comparison. If `cart:1` differs, its last write
//! may only be on its way through a running import. Such a key is read again several times, after
//! growing pauses. If it still differs but has changed on the source in the last two attempts, it
//! is reported as too busy to compare, and not as different.

use std::collections::{BTreeSet, HashSet};
use std::fs::File;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};
use std::thread;
use std::time::Duration;

use tombolo_redis::rdb::{Entry, Item, StreamItem};

use super::key::{Dump, ItemVisitor, Key, is_numbered};
use super::load::{self, library_title};
use super::replies::{self, accepted};
use super::source::Source;
use super::target::{MAX_BATCH_BYTES, Target};
use crate::client::Batch;
use crate::terminal::{Progress, Unit, print_note};
use crate::text::grouped;
use crate::timeouts::{COMPARE_RETRY_DELAYS_MS, EXPIRY_TOLERANCE_MS};
use crate::transfer::keys_in;

/// Number of keys that are compared at once.
const KEYS_PER_PAGE: usize = 256;
/// Number of differences that are listed.
const MAX_LISTED: u64 = 100;

fn hash_of(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(value)
}

/// A hash of a key's value, with its expiries in Unix milliseconds.
#[derive(Clone, Debug, Default, PartialEq)]
struct KeyDigest {
    /// The sum of the hashes of the items, so that their order does not count.
    content: u64,
    /// The fields that expire: the hash of each, and its expiry. They are not in `content`.
    fields: Vec<(u64, u64)>,
    expires: Option<u64>,
}

impl KeyDigest {
    fn of(
        expires: Option<u64>,
        items: impl FnOnce(ItemVisitor<'_>) -> anyhow::Result<()>,
    ) -> anyhow::Result<KeyDigest> {
        let mut digest = KeyDigest { expires, ..KeyDigest::default() };
        let mut position = 0_u64;
        items(&mut |item| {
            position += 1;
            match item {
                Item::Field(name, value, Some(at)) => {
                    digest.fields.push((hash_of((name, value)), at))
                }
                _ => digest.content = digest.content.wrapping_add(hash_of_item(item, position)),
            }
            Ok(())
        })?;
        digest.fields.sort_unstable();
        Ok(digest)
    }

    /// Computes the digest of a dumped value. A missing key gets the default digest. A value of an
    /// unknown type gets a hash of its raw bytes, so it differs from every value in Tombolo.
    fn of_dump(dump: Option<Dump>) -> KeyDigest {
        let Some(dump) = dump else { return KeyDigest::default() };
        KeyDigest::of(dump.expires, |visit| dump.items(visit))
            .unwrap_or_else(|_| KeyDigest { content: hash_of(&dump.bytes), ..KeyDigest::default() })
    }

    /// Returns the digest without the key or fields that have expired at `now`.
    fn at(&self, now: u64) -> KeyDigest {
        let fields: Vec<_> = self.fields.iter().copied().filter(|(_, at)| *at > now).collect();
        let is_gone =
            self.expires.is_some_and(|at| at <= now) || self.content == 0 && fields.is_empty();
        if is_gone { KeyDigest::default() } else { KeyDigest { fields, ..*self } }
    }

    /// Compares this digest from the source with `on_target`, the digest from the cluster. Returns
    /// the kind of difference, if there is one.
    fn difference(&self, on_target: &KeyDigest, now: u64) -> Option<&'static str> {
        let [on_source, on_target] = [self, on_target].map(|digest| digest.at(now));
        let is_near = |a: u64, b: u64| a.abs_diff(b) <= EXPIRY_TOLERANCE_MS;
        let fields = || on_source.fields.iter().zip(&on_target.fields);
        if on_source == on_target {
            None
        } else if on_target == KeyDigest::default() {
            Some("missing in Tombolo")
        } else if on_source == KeyDigest::default() {
            Some("only in Tombolo")
        } else if on_source.content != on_target.content
            || on_source.fields.len() != on_target.fields.len()
            || fields().any(|(a, b)| a.0 != b.0)
        {
            Some("different value")
        } else {
            let [a, b] = [on_source.expires, on_target.expires].map(|at| at.unwrap_or(u64::MAX));
            (!is_near(a, b) || fields().any(|(a, b)| !is_near(a.1, b.1)))
                .then_some("different expiry")
        }
    }
}

/// Hashes one item of a value. For a stream, this omits the times and counters that Redis does not
/// replicate either.
fn hash_of_item(item: Item<'_>, position: u64) -> u64 {
    match item {
        Item::String(value) => hash_of(("string", value)),
        Item::Element(value) => hash_of(("list", position, value)),
        Item::Member(name) => hash_of(("set", name)),
        // The addition turns -0 into 0, as some encodings of Redis do.
        Item::Scored(name, score) => hash_of(("zset", name, (score + 0.0).to_bits())),
        Item::Field(name, value, _) => hash_of(("hash", name, value)),
        Item::Stream(item) => match item {
            StreamItem::Entry { id, fields } => hash_of(("entry", id.to_string(), fields)),
            StreamItem::Head { last, .. } => hash_of(("head", last.to_string())),
            StreamItem::Group { name, last_delivered, .. } => {
                hash_of(("group", name, last_delivered.to_string()))
            }
            StreamItem::Consumer { .. } | StreamItem::Producers(_) => 0,
            StreamItem::Pending { group, consumer, id, .. } => {
                hash_of(("pending", group, consumer, id.to_string()))
            }
        },
    }
}

/// A comparison that is under way.
pub(super) struct Comparison<'a> {
    target: &'a mut Target,
    /// True if the keys and libraries that only Tombolo has do not count.
    merges: bool,
    /// The hashes of the source's keys.
    seen: HashSet<u64>,
    differences: u64,
    /// The number of keys that were never equal, but kept changing on the source.
    busy: u64,
}

impl<'a> Comparison<'a> {
    pub(super) fn new(target: &'a mut Target, merges: bool) -> Comparison<'a> {
        Comparison { target, merges, seen: HashSet::new(), differences: 0, busy: 0 }
    }

    /// Returns true if the cluster has the content of the file.
    pub(super) fn with_file(mut self, file: &File) -> anyhow::Result<bool> {
        let mut reader = load::open_rdb(file, "comparing")?;
        let mut libraries = Vec::new();
        let mut page: Vec<(Key, KeyDigest)> = Vec::new();
        while let Some(entry) = reader.next_entry()? {
            match entry {
                Entry::Aux { .. } => {}
                Entry::Library(source) => libraries.push(source),
                Entry::Unsupported(it) => self.report(it),
                Entry::MemberExpiry { .. } => {
                    anyhow::bail!("a file with KeyDB's per-member expiries cannot be compared")
                }
                Entry::Key(found) => {
                    let key = Key { database: found.database, name: found.name };
                    self.seen.insert(hash_of(&key));
                    page.push((key, KeyDigest::of(found.expires, |visit| reader.items(visit))?));
                }
            }
            if page.len() >= KEYS_PER_PAGE {
                self.report_all(std::mem::take(&mut page))?;
            }
        }
        self.report_all(page)?;
        drop(reader);
        self.for_each_extra_page(|this, keys| {
            this.report_all(keys.into_iter().map(|key| (key, KeyDigest::default())).collect())
        })?;
        self.finish(libraries)
    }

    /// Returns true if the cluster has the content of the server, apart from busy keys.
    pub(super) fn with_server(mut self, source: &mut Source) -> anyhow::Result<bool> {
        let mut differing_keys = Vec::new();
        let mut compare_page = |this: &mut Self, source: &mut Source, keys: Vec<Key>| {
            let on_source = source.dumps(&keys)?.into_iter().map(KeyDigest::of_dump);
            differing_keys.extend(this.differing(keys.into_iter().zip(on_source).collect())?);
            anyhow::Ok(())
        };
        let keyspace = source.call(&["INFO", "keyspace"])?;
        let progress = Progress::start("comparing", Unit::Keys, keys_in(&keyspace));
        for database in replies::databases(&keyspace) {
            let mut cursor = Some("0".to_owned());
            while let Some(at) = cursor {
                let (mut keys, next) = source.scan(database, &at)?;
                // A scan may return a key twice.
                keys.retain(|key| self.seen.insert(hash_of(key)));
                progress.advance(keys.len() as u64);
                compare_page(&mut self, source, keys)?;
                cursor = next;
            }
        }
        drop(progress);
        self.for_each_extra_page(|this, keys| compare_page(this, source, keys))?;
        self.recheck(source, differing_keys)?;
        // Servers before Redis 7 have no functions.
        let libraries = match source.call(&["FUNCTION", "LIST", "WITHCODE"]) {
            Err(error) if error.to_string().contains("unknown command") => Vec::new(),
            list => replies::libraries(&list?),
        };
        self.finish(libraries)
    }

    /// Compares the differing keys again after pauses, so that a running import can deliver the
    /// writes in transit. Reports the keys that still differ.
    fn recheck(
        &mut self,
        source: &mut Source,
        mut differing_keys: Vec<DifferingKey>,
    ) -> anyhow::Result<()> {
        let mut changed = HashSet::new();
        for pause in COMPARE_RETRY_DELAYS_MS {
            if differing_keys.is_empty() {
                break;
            }
            thread::sleep(Duration::from_millis(pause));
            for page in std::mem::take(&mut differing_keys).chunks(KEYS_PER_PAGE) {
                let keys: Vec<Key> = page.iter().map(|(key, ..)| key.clone()).collect();
                let on_source: Vec<_> =
                    source.dumps(&keys)?.into_iter().map(KeyDigest::of_dump).collect();
                // A key counts as busy only if it has changed during one of the last two pauses.
                for ((key, before, _), now) in page.iter().zip(&on_source) {
                    if pause >= COMPARE_RETRY_DELAYS_MS[COMPARE_RETRY_DELAYS_MS.len() - 2]
                        && before.difference(now, 0).is_some()
                    {
                        changed.insert(key.clone());
                    }
                }
                differing_keys.extend(self.differing(keys.into_iter().zip(on_source).collect())?);
            }
        }
        for (key, _, difference) in differing_keys {
            match changed.contains(&key) {
                true => self.busy += 1,
                false => self.report(format!("{key}: {difference}")),
            }
        }
        Ok(())
    }

    /// Reads the keys from the cluster, and returns those that differ from their digests in
    /// `on_source`.
    fn differing(&mut self, on_source: Vec<(Key, KeyDigest)>) -> anyhow::Result<Vec<DifferingKey>> {
        let mut on_target = Vec::new();
        for keys in on_source.chunk_by(|(a, _), (b, _)| a.database == b.database) {
            let database = keys[0].0.database;
            let mut batch = Batch::default();
            for (at, (key, _)) in keys.iter().enumerate() {
                batch.push([&b"DUMP"[..], &key.name]);
                batch.push([&b"PEXPIRETIME"[..], &key.name]);
                if batch.size() >= MAX_BATCH_BYTES / 2 || at + 1 == keys.len() {
                    on_target.extend(self.digests(database, &std::mem::take(&mut batch))?);
                }
            }
        }
        let now = self.target.now()?;
        let pairs =
            on_source.into_iter().zip(on_target).filter_map(|((key, on_source), on_target)| {
                let difference = on_source.difference(&on_target, now)?;
                Some((key, on_source, difference))
            });
        Ok(pairs.collect())
    }

    fn digests(&mut self, database: u64, batch: &Batch) -> anyhow::Result<Vec<KeyDigest>> {
        if !is_numbered(database) {
            return Ok(vec![KeyDigest::default(); batch.count() / 2]);
        }
        let replies = accepted(self.target.exchange_retrying(database, batch)?)?;
        Ok(replies
            .chunks(2)
            .map(|it| KeyDigest::of_dump(replies::dump(&it[0], &it[1], 0)))
            .collect())
    }

    /// Visits the cluster's keys that were not seen on the source, in pages.
    fn for_each_extra_page(
        &mut self,
        mut visit: impl FnMut(&mut Self, Vec<Key>) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        if self.merges {
            return Ok(());
        }
        let keyspace = self.target.call(0, &["INFO", "keyspace"])?;
        let progress = Progress::start("scanning", Unit::Keys, keys_in(&keyspace));
        for database in replies::databases(&keyspace) {
            let mut cursor = Some("0".to_owned());
            while let Some(at) = cursor {
                let page = self.target.call(database, &["SCAN", &at, "COUNT", "256"])?;
                let (mut keys, next) = replies::page(&page, database)?;
                progress.advance(keys.len() as u64);
                keys.retain(|key| self.seen.insert(hash_of(key)));
                if !keys.is_empty() {
                    visit(self, keys)?;
                }
                cursor = next;
            }
        }
        Ok(())
    }

    fn report_all(&mut self, on_source: Vec<(Key, KeyDigest)>) -> anyhow::Result<()> {
        for (key, _, difference) in self.differing(on_source)? {
            self.report(format!("{key}: {difference}"));
        }
        Ok(())
    }

    fn report(&mut self, difference: impl std::fmt::Display) {
        self.differences += 1;
        if self.differences <= MAX_LISTED {
            print_note(difference);
        }
    }

    /// Compares the libraries, and prints the result.
    fn finish(mut self, libraries: Vec<Vec<u8>>) -> anyhow::Result<bool> {
        let on_source = BTreeSet::from_iter(libraries);
        let on_target = BTreeSet::from_iter(self.target.libraries()?);
        for source in on_source.difference(&on_target) {
            self.report(format!("{}: missing or different in Tombolo", library_title(source)));
        }
        let merges = self.merges;
        for source in on_target.difference(&on_source).filter(|_| !merges) {
            self.report(format!("{}: only in Tombolo, or different", library_title(source)));
        }
        if self.busy > 0 {
            print_note(format!("{} keys change too often to be compared", grouped(self.busy)));
        }
        let keys = grouped(self.seen.len() as u64 - self.busy);
        print_note(match self.differences {
            0 => format!("equal: {keys} keys, {} libraries", on_source.len()),
            count => format!("{} differences among {keys} keys", grouped(count)),
        });
        Ok(self.differences == 0)
    }
}

/// A key, its content on the source, and the way in which it differs in the cluster.
type DifferingKey = (Key, KeyDigest, &'static str);
