//! Reading and writing the data files (RDB) of Redis, Valkey and KeyDB: intact, damaged and
//! hostile.
//!
//! The tests build files byte by byte. For example, one test truncates a valid file at every
//! position, and flips every bit of it. The reader must refuse each result, without a panic.

use crc::{CRC_64_REDIS, Crc};
use tombolo_redis::rdb::{self, Entry, Item, ReadError, Reader, StreamId, StreamItem};

static CHECKSUM: Crc<u64> = Crc::<u64>::new(&CRC_64_REDIS);

/// Builds a file from its header and parts, and appends the end opcode and the checksum.
fn file(header: &str, parts: &[&[u8]]) -> Vec<u8> {
    let checked = [header.as_bytes(), &parts.concat(), &[0xff]].concat();
    let checksum = CHECKSUM.checksum(&checked).to_le_bytes();
    [&checked[..], &checksum].concat()
}

fn text(bytes: &[u8]) -> String {
    bytes.escape_ascii().to_string()
}

fn shown(item: Item<'_>) -> String {
    match item {
        Item::String(it) | Item::Element(it) | Item::Member(it) => text(it),
        Item::Field(name, value, None) => format!("{}={}", text(name), text(value)),
        Item::Field(name, value, Some(at)) => format!("{}={}@{at}", text(name), text(value)),
        other => format!("{other:?}"),
    }
}

/// Returns a line for each entry.
fn read(bytes: &[u8]) -> Result<Vec<String>, ReadError> {
    let mut file = Reader::open(bytes)?;
    let mut lines = Vec::new();
    while let Some(entry) = file.next_entry()? {
        lines.push(match entry {
            Entry::Aux { name, value } => format!("aux {} {}", text(&name), text(&value)),
            Entry::Library(source) => format!("library {}", text(&source)),
            Entry::MemberExpiry { key, member, expires, .. } => {
                format!("member {} of {} @{expires}", text(&member), text(&key))
            }
            Entry::Unsupported(it) => it.to_string(),
            Entry::Key(key) => {
                let expires = key.expires.map_or(String::new(), |at| format!("@{at}"));
                let name = text(&key.name);
                let mut words = vec![format!("{} {} {name}{expires}", key.database, key.of.name())];
                file.items(|item| {
                    words.push(shown(item));
                    Ok::<(), ReadError>(())
                })?;
                words.join(" ")
            }
        });
    }
    Ok(lines)
}

/// The id of the module type `ReJSON-RL`, as a length.
const JSON: &[u8] = b"\x81\x45\xe2\x52\x38\xdf\x91\x2c\x03";
/// The time 1,000 ms after the Unix epoch.
const SECOND: &[u8] = b"\xe8\x03\0\0\0\0\0\0";

fn id(ms: u64, seq: u64) -> StreamId {
    StreamId { ms, seq }
}

fn stream() -> Vec<Item<'static>> {
    let group = b"g";
    let items = [
        StreamItem::Entry { id: id(5, 9), fields: &[b"a", b"1"] },
        StreamItem::Entry { id: id(6, 0), fields: &[b"a", b""] },
        StreamItem::Entry { id: id(u64::MAX, 1), fields: &[b"b", &[7; 5_000], b"a", b"2"] },
        StreamItem::Head { last: id(u64::MAX, 2), max_deleted: id(5, 8), added: 9 },
        StreamItem::Group { name: group, last_delivered: id(6, 0), read: None },
        StreamItem::Consumer { group, name: b"ada", seen: 3, active: Some(2) },
        StreamItem::Pending { group, consumer: b"ada", id: id(6, 0), delivered: 2, deliveries: 4 },
        StreamItem::Consumer { group, name: b"bob", seen: 1, active: None },
        StreamItem::Group { name: b"h", last_delivered: id(0, 0), read: Some(0) },
    ];
    items.map(Item::Stream).into()
}

/// Returns the value of a dump as the key `s` of a file, with another form.
fn as_key(form: u8, items: &[Item<'_>]) -> Vec<u8> {
    let dump = rdb::encode(items).unwrap();
    [&[form, 1, b's'], &dump[1..dump.len() - 10]].concat()
}

/// A file with every opcode, and with everything that is skipped.
fn mixed() -> Vec<u8> {
    let parts: &[&[u8]] = &[
        b"\xfa\x09redis-ver\x058.8.0\xf5\x04code",
        b"\xf7",
        JSON,
        b"\x02\x02\x05\x01x\x00",
        b"\xfe\x03\xfb\x05\x01\xf4\x01\x02\x03",
        b"\xfc",
        SECOND,
        b"\xf8\x05\xf9\x07\xfa\x0bmvcc-tstamp\x011\x02\x03set\x01\x01m",
        b"\xfa\x13keydb-subexpire-key\x01m\xfa\x14keydb-subexpire-when\xc0\x63",
        b"\xfd\x02\0\0\0\x07\x03doc",
        JSON,
        b"\x01\x07\x03\0\0\0\0\x04\0\0\0\0\0\0\0\0\x05\x02{}\x00",
        b"\x09\x03old\x09\x01\x01f\x01\x02v??\xff",
        b"\x40\x03job\x01x0123456789abcdef\x01\x01k\x00",
        b"\x1c\x03row\x02\x01\x05\x00\x00\x01a\x09\x0112345678",
        b"\xf3\x01abcd\x02\x01\x00\xfd\x02\0\0\0\x00\xc0\x07\x01v",
    ];
    file("REDIS0014", parts)
}

#[test]
fn a_file_is_read_and_what_cannot_be_carried_is_named() {
    let expected = [
        "aux redis-ver 8.8.0",
        "library code",
        "data of the module type ReJSON-RL",
        "3 set set@1000 m",
        "member m of set @99",
        "database 3, key \"doc\": a value of the module type ReJSON-RL",
        "3 hash old f=v",
        "database 3, key \"job\": a cron job of KeyDB",
        "database 3, key \"row\": an array of Redis 8.8",
        "3 string 7@2000 v",
        "database 3, key \"7\": metadata of a module",
    ];
    assert_eq!(read(&mixed()).unwrap(), expected);
}

#[test]
fn the_reader_skips_unread_values_and_stops_behind_the_checksum() {
    let bytes = [&mixed()[..], b"next"].concat();
    let mut rest = &bytes[..];
    let mut file = Reader::open(&mut rest).unwrap();
    assert_eq!(std::iter::from_fn(|| file.next_entry().unwrap()).count(), 11);
    assert_eq!(file.position(), mixed().len() as u64);
    drop(file);
    assert_eq!(rest, b"next");
}

#[test]
fn fields_expire_in_the_dialects_of_redis_and_of_valkey() {
    let valkey: &[&[u8]] = &[b"\x16\x01h\x02\x01f\x011", SECOND, b"\x01g\x012", &[0xff; 8]];
    let redis: &[&[u8]] = &[b"\x18\x01h", SECOND, b"\x02\x01\x01f\x011\x00\x01g\x012"];
    let early: &[&[u8]] = &[b"\x16\x01h\x02\x43\xe8\x01f\x011\x00\x01g\x012"];
    for (header, parts) in [("VALKEY080", valkey), ("REDIS0012", redis), ("REDIS0012", early)] {
        assert_eq!(read(&file(header, parts)).unwrap(), ["0 hash h f=1@1000 g=2"]);
    }
    assert!(matches!(read(&file("VALKEY080", redis)), Err(ReadError::Unreadable { .. })));
}

#[test]
fn the_size_behind_a_packed_element_is_read_in_both_of_its_encodings() {
    let long = "x".repeat(16_378);
    for size in [&b"\x00\xff\xff"[..], b"\x7f\xff"] {
        let elements = [b"\xf0\xfa\x3f\0\0", long.as_bytes(), size, b"\0\x01"].concat();
        let length = (elements.len() as u32 + 7).to_be_bytes();
        let file = file("REDIS0011", &[b"\x14\x01s\x80", &length, &[0; 6], &elements, b"\xff"]);
        assert_eq!(read(&file).unwrap(), [format!("0 set s {long} 0")]);
    }
}

#[test]
fn a_stream_is_the_same_after_a_dump() {
    let items = stream();
    let mut expected = items.iter();
    let decoded = rdb::decode(&rdb::encode(&items).unwrap(), None, |item| {
        assert_eq!(Some(&item), expected.next());
        Ok(())
    });
    assert!(decoded.is_ok() && expected.next().is_none());
}

#[test]
fn the_producers_of_a_stream_are_read_and_written() {
    let key = as_key(26, &stream());
    let without = read(&file("REDIS0013", &[&key, b"\x40\x64\x40\x64\x00\x00\x00"])).unwrap();
    assert_eq!(without, read(&file("REDIS0011", &[&as_key(21, &stream())])).unwrap());
    let messages = &[(rdb::Message { producer: b"p", name: b"i" }, id(5, 9))];
    let remembering = rdb::DedupLimits { seconds: 1, messages: 2 };
    let producers = StreamItem::Producers(rdb::Producers {
        dedup_limits: remembering,
        messages,
        counts: [3, 4],
    });
    let own = as_key(26, &[stream(), vec![Item::Stream(producers)]].concat());
    assert_eq!(own, [&key[..], b"\x01\x02\x01\x01p\x01\x01i\x05\x09\x03\x04"].concat());
    assert_ne!(read(&file("REDIS0013", &[&own])).unwrap(), without);
}

#[test]
fn a_stream_that_contradicts_itself_is_refused() {
    let swapped = [1, 0, 2, 3, 4, 5, 6];
    let pending_twice = [0, 1, 2, 3, 4, 5, 6, 7, 6];
    for order in [&swapped[..], &pending_twice] {
        let items: Vec<_> = order.iter().map(|at| stream()[*at]).collect();
        let read = read(&file("REDIS0011", &[&as_key(21, &items)]));
        assert!(matches!(read, Err(ReadError::Damaged { .. })), "{read:?}");
    }
}

#[test]
fn every_cut_and_every_changed_bit_is_refused() {
    let intact = mixed();
    for at in 0..intact.len() {
        assert!(read(&intact[..at]).is_err());
        for bit in 0..8 {
            let mut damaged = intact.clone();
            damaged[at] ^= 1 << bit;
            // A flipped bit may turn the version into one before 5, which has no checksum. The
            // reader then stops early, and its caller finds bytes after the end.
            let is_old = Reader::open(&damaged[..]).is_ok_and(|file| file.version() < 5);
            assert!(is_old || read(&damaged).is_err(), "byte {at}, bit {bit}");
        }
    }
}

#[test]
fn a_changed_stream_with_a_right_checksum_is_read_or_refused() {
    let items = [&stream()[..2], &stream()[3..]].concat();
    let key = as_key(21, &items);
    for at in 0..key.len() {
        for byte in (0..8).map(|bit| key[at] ^ 1 << bit).chain([0, 0xff]) {
            let mut changed = key.clone();
            changed[at] = byte;
            drop(read(&file("REDIS0011", &[&changed])));
        }
    }
}

#[test]
fn lengths_that_a_file_only_claims_take_no_memory() {
    let max_length = b"\x81\xff\xff\xff\xff\xff\xff\xff\xff";
    for before in [&b"\x00\x01k"[..], b"\x01\x01k", b"\x0f\x01k", b"\x00\x01k\xc3"] {
        assert!(read(&file("REDIS0009", &[before, max_length])).is_err());
    }
    let bomb = read(&file("REDIS0009", &[b"\x00\x01k\xc3\x02", max_length, b"\0\0"]));
    assert!(matches!(bomb, Err(ReadError::TooLarge { .. })));
    assert!(matches!(read(b"*1\r\n$4\r\nPING\r\n"), Err(ReadError::NotRdb)));
}
