//! Collections that are restored in pieces, as `tombolo import` sends them.

use tombolo_redis::rdb::{self, Item, Piece, Splitter, StreamId, StreamItem};

use crate::support::{Database, quote};

/// A number of items that takes three pieces.
const MEMBERS: u64 = 17_000;

fn split(key: &[u8], items: &[Item<'_>]) -> Vec<Piece> {
    let mut splitter = Splitter::default();
    splitter.begin(key);
    items.iter().for_each(|item| splitter.add(*item));
    splitter.finish();
    std::iter::from_fn(|| splitter.next_piece()).collect()
}

fn restore(key: &str, dump: &[u8], mode: &str) -> String {
    format!("restore {key} 0 {} {mode}", quote(dump))
}

/// Restores the items in pieces and at once, and compares the replies to `read` for both keys. Each
/// piece is sent twice, as after a lost reply. Returns the number of pieces.
fn compare(items: &[Item<'_>], read: &str) -> usize {
    let mut database = Database::new();
    let pieces = split(b"pieces", items);
    for piece in pieces.iter().flat_map(|piece| [piece; 2]) {
        if let Some(count) = piece.earlier_elements {
            database.run(&format!("ltrim pieces 0 {}", count - 1));
        }
        let mode = if piece.is_first { "replace" } else { "append" };
        let reply = database.run(&restore("pieces", &piece.dump, mode));
        assert!(reply == "+OK " || reply.contains(rdb::APPENDED_BEFORE), "{reply}");
    }
    assert_eq!(database.run(&restore("entire", &rdb::encode(items).unwrap(), "")), "+OK ");
    let [of_pieces, entire] = ["pieces", "entire"].map(|key| database.run(&read.replace('_', key)));
    assert!(!entire.starts_with('-') && entire.len() > 100, "{entire}");
    assert!(of_pieces == entire, "{read}");
    pieces.len()
}

fn texts(count: u64) -> Vec<Vec<u8>> {
    (0..count).map(|number| format!("{}", number * 7_919 % 1_000_003).into_bytes()).collect()
}

#[test]
fn the_pieces_of_a_list_or_of_a_sorted_set_make_the_entire_value() {
    let texts = texts(MEMBERS);
    let list: Vec<_> = texts.iter().map(|text| Item::Element(text)).collect();
    assert_eq!(compare(&list, "lrange _ 0 -1"), 3);
    let set: Vec<_> = texts.iter().map(|text| Item::Scored(text, text.len() as f64)).collect();
    assert_eq!(compare(&set, "zrange _ 0 -1 withscores"), 3);
}

#[test]
fn a_hash_with_few_long_fields_keeps_their_order_and_their_expiries() {
    let names = texts(40);
    let value = vec![b'v'; 30_000];
    let expiries = [None, Some(4_000_000_000_000), Some(1)].into_iter().cycle();
    let fields = names.iter().zip(expiries).map(|(name, at)| Item::Field(name, &value, at));
    let fields: Vec<_> = fields.collect();
    assert_eq!(compare(&fields, "dump _"), 3);
}

#[test]
fn the_pieces_of_a_stream_keep_its_groups_and_the_pending_entries_that_were_deleted() {
    let id = |ms| StreamId { ms, seq: 1 };
    let fields: &[&[u8]] = &[b"field", b"value"];
    let mut items: Vec<_> =
        (2..10_000).map(|ms| StreamItem::Entry { id: id(ms), fields }).collect();
    items.push(StreamItem::Head { last: id(20_000), max_deleted: id(20_000), added: 30_000 });
    for (group, pending) in [(b"g", 9_000), (b"h", 3)] {
        items.push(StreamItem::Group { name: group, last_delivered: id(pending), read: None });
        let consumer = b"ada";
        items.push(StreamItem::Consumer { group, name: consumer, seen: 5, active: Some(4) });
        items.extend((1..=pending).map(|ms| StreamItem::Pending {
            group,
            consumer,
            id: id(ms),
            delivered: 3,
            deliveries: 2,
        }));
    }
    let items: Vec<_> = items.into_iter().map(Item::Stream).collect();
    assert_eq!(compare(&items, "dump _"), 4);
}

/// Returns a list, a set and a stream with these values.
fn collections<'a>(values: &'a [[&'a [u8]; 2]]) -> [Vec<Item<'a>>; 3] {
    let entries = values.iter().zip(1..).map(|(fields, ms)| {
        Item::Stream(StreamItem::Entry { id: StreamId { ms, seq: 0 }, fields })
    });
    [
        values.iter().map(|[_, value]| Item::Element(value)).collect(),
        values.iter().map(|[_, value]| Item::Member(value)).collect(),
        entries.collect(),
    ]
}

#[test]
fn an_item_that_does_not_fit_begins_the_next_piece() {
    let texts = [vec![b'a'; 400_000], vec![b'b'; 600_000], vec![b'c'; 400_000]];
    let values = texts.each_ref().map(|text| [&b"f"[..], text]);
    for items in collections(&values) {
        let sizes: Vec<_> = split(b"k", &items).iter().map(|it| it.dump.len() / 1_000).collect();
        assert_eq!(sizes, [400, 600, 400]);
    }
}

#[test]
fn the_key_counts_towards_the_size_of_a_piece_once_for_each_item() {
    let texts = texts(2_000);
    let values: Vec<_> = texts.iter().map(|text| [&b"f"[..], text]).collect();
    for items in collections(&values) {
        assert_eq!(split(b"k", &items).len(), 1);
        assert_eq!(split(&[b'k'; 1_000], &items).len(), 4);
    }
}

#[test]
fn append_refuses_a_string_another_type_and_replace() {
    let mut database = Database::new();
    let [string, list] = [Item::String(b"a"), Item::Element(b"a")].map(|it| rdb::encode(&[it]));
    let [string, list] = [string.unwrap(), list.unwrap()];
    database.run("sadd set a");
    let refusal = database.run(&restore("k", &string, "append"));
    assert_eq!(refusal, "-ERR APPEND needs the dump of a collection ");
    assert!(database.run(&restore("set", &list, "append")).starts_with("-WRONGTYPE"));
    assert_eq!(database.run(&restore("k", &list, "append replace")), "-ERR syntax error ");
    assert_eq!(database.run("exists k"), ":0 ");
}
