use super::format::{CHECKSUM, form, version};
use super::{Item, Splitter, StreamItem};
use crate::protocol::Failure;

const FOOTER: &str = "ERR DUMP payload version or checksum are wrong";

/// An entire value.
#[derive(Debug, PartialEq)]
enum Content {
    String(Vec<u8>),
    List(Vec<Vec<u8>>),
    Set(Vec<Vec<u8>>),
    SortedSet(Vec<(Vec<u8>, f64)>),
    Hash(Vec<Field>),
    /// Streams are compared in `tests/commands/rdb_files.rs`.
    Stream,
}

type Field = (Vec<u8>, Vec<u8>, Option<u64>);

fn encode(content: &Content) -> Vec<u8> {
    let items: Vec<_> = match content {
        Content::String(value) => vec![Item::String(value)],
        Content::List(all) => all.iter().map(|it| Item::Element(it)).collect(),
        Content::Set(all) => all.iter().map(|it| Item::Member(it)).collect(),
        Content::SortedSet(all) => all.iter().map(|it| Item::Scored(&it.0, it.1)).collect(),
        Content::Hash(all) => all.iter().map(|it| Item::Field(&it.0, &it.1, it.2)).collect(),
        Content::Stream => Vec::new(),
    };
    super::encode(&items).unwrap()
}

fn decode(dump: &[u8]) -> Result<Content, String> {
    let mut content = None;
    let done = super::decode(dump, None, |item| {
        let content = content.get_or_insert_with(|| match item {
            Item::String(value) => Content::String(value.into()),
            Item::Element(_) => Content::List(Vec::new()),
            Item::Member(_) => Content::Set(Vec::new()),
            Item::Scored(..) => Content::SortedSet(Vec::new()),
            Item::Field(..) => Content::Hash(Vec::new()),
            Item::Stream(_) => Content::Stream,
        });
        match (content, item) {
            (Content::String(_), Item::String(_)) | (Content::Stream, Item::Stream(_)) => {}
            (Content::List(all), Item::Element(it)) | (Content::Set(all), Item::Member(it)) => {
                all.push(it.into())
            }
            (Content::SortedSet(all), Item::Scored(name, score)) => all.push((name.into(), score)),
            (Content::Hash(all), Item::Field(name, value, at)) => {
                all.push((name.into(), value.into(), at))
            }
            _ => panic!("items of two kinds"),
        }
        Ok(())
    });
    done.map(|()| content.unwrap()).map_err(|failure| failure.to_string())
}

fn strings(items: &[&str]) -> Vec<Vec<u8>> {
    items.iter().map(|item| item.as_bytes().to_vec()).collect()
}

fn field(name: &str, value: &str, expires: Option<u64>) -> Field {
    (name.into(), value.into(), expires)
}

/// Adds the version and the checksum.
fn with_footer(body: &[u8]) -> Vec<u8> {
    let body = [body, &[10, 0]].concat();
    let checksum = CHECKSUM.checksum(&body).to_le_bytes();
    [&body[..], &checksum].concat()
}

#[test]
fn values_are_the_same_after_a_dump() {
    let long = "x".repeat(70_000);
    let texts = ["", "a", "0", "-128", "128", "40000", "-3000000000", "007", &long[..63], &long];
    for text in texts {
        let value = Content::String(text.into());
        assert_eq!(decode(&encode(&value)), Ok(value));
    }
    let many: Vec<Vec<u8>> = (0..20_000).map(|number: u32| number.to_le_bytes().into()).collect();
    let collections = [
        Content::List(strings(&texts)),
        Content::Set(many),
        Content::SortedSet(vec![(b"a".into(), 0.1), (b"b".into(), f64::NEG_INFINITY)]),
        Content::Hash(vec![field("a", "1", None), field("", "", None)]),
        Content::Hash(vec![field("a", "1", Some(5_000_000_000)), field("b", "", None)]),
        Content::Hash(vec![field("a", "1", Some(7)), field("b", "", Some(u64::MAX / 2))]),
    ];
    for content in collections {
        assert_eq!(decode(&encode(&content)), Ok(content));
    }
}

#[test]
fn dumps_of_redis_are_read() {
    let value = |text: &str| Content::String(text.into());
    assert_eq!(encode(&value("12")), b"\x00\xc0\x0c\n\x00<*\xf8Q\\\x04\xbc\xd5");
    let text = b"\x00\x08ohmytext\n\x00\xb6]\xeb\xe1\x8c\x03\xed\x88";
    assert_eq!(encode(&value("ohmytext")), text);
    let packed = b"\x00\xc3\x0b'\x03abca\xe0\x18\x02\x01bc\n\x00\xb9Q\x90)\x9e\x9aso";
    assert_eq!(decode(packed), Ok(value(&"abc".repeat(13))));
    let list = b"\x12\x01\x02\x19\x19\x00\x00\x00\x05\x00\x01\x01\xf1x\xec\x03F\x01\x83abc\x04\xf2\
                 \xa0\x86\x01\x04\xff\x0a\x00\xc0\xfb\xf3~\xc0Ne\xc0";
    let items = Content::List(strings(&["1", "-5000", "70", "abc", "100000"]));
    assert_eq!(decode(list), Ok(items));
    let numbers =
        b"\x0b\x0e\x02\x00\x00\x00\x03\x00\x00\x00\xfe\xff\x01\x00,\x01\x0a\x00[\x0a\xa8b\
                    \xf7\x94`\x0a";
    assert_eq!(decode(numbers), Ok(Content::Set(strings(&["-2", "1", "300"]))));
    let hash =
        b"\x10\x12\x12\x00\x00\x00\x04\x00\x81f\x02\x81v\x02\x81n\x02\x0c\x01\xff\x0a\x00\x01\
                 6\x94\x81\xd3[\x89t";
    let fields = Content::Hash(vec![field("f", "v", None), field("n", "12", None)]);
    assert_eq!(decode(hash), Ok(fields));
    let scores =
        b"\x11\x1d\x1d\x00\x00\x00\x06\x00\x81b\x02\xdf\xfd\x02\x81a\x02\x831.5\x04\x81c\x02\
                   \x83inf\x04\xff\x0a\x00\x94\x0d\x89\xed\xfb\xff\x19\xab";
    let members = [("b", -3.0), ("a", 1.5), ("c", f64::INFINITY)];
    let members = members.map(|(name, score)| (name.into(), score)).into();
    assert_eq!(decode(scores), Ok(Content::SortedSet(members)));
    let set = Content::Set(strings(&["a", "b"]));
    assert_eq!(encode(&set), b"\x02\x02\x01a\x01b\x0a\x00\xfed!%\xeb\x03=\x0d");
}

#[test]
fn the_time_that_keydb_appends_to_a_dump_is_skipped() {
    let plain = decode(&with_footer(b"\x00\x01a")).unwrap();
    assert_eq!(decode(&with_footer(b"\x00\x01a\xfa\x0bmvcc-tstamp\x0217")), Ok(plain));
}

#[test]
fn ziplists_of_older_versions_are_read() {
    // Elements of each form: a small number, one and three bytes, text, and text after long text.
    let long = "y".repeat(300);
    let mut list = vec![0; 10];
    list.extend(b"\x00\xf3\x02\xfe\x80\x03\xf0\x70\x11\x01\x05\x03abc\x05\x41\x2c");
    list.extend(long.as_bytes());
    list.extend(b"\xfe\x2f\x01\x00\x00\xc0\x00\x80\xff");
    let items = ["2", "-128", "70000", "abc", &long, "-32768"];
    let mut body = vec![10, 0x40 | (list.len() >> 8) as u8, list.len() as u8];
    body.extend(&list);
    assert_eq!(decode(&with_footer(&body)), Ok(Content::List(strings(&items))));
    body[0] = 13;
    let pairs = vec![field("2", "-128", None), field("70000", "abc", None)];
    let Ok(Content::Hash(fields)) = decode(&with_footer(&body)) else { panic!("no hash") };
    assert_eq!(fields[..2], pairs);
    // Change the form from list to sorted set. The value then has text where a score must be.
    body[0] = 12;
    assert_eq!(decode(&with_footer(&body)), Err("ERR Bad data format".into()));
}

#[test]
fn damage_is_refused() {
    let dump = encode(&Content::String(b"a value".into()));
    for length in 0..dump.len() {
        assert_eq!(decode(&dump[..length]), Err(FOOTER.into()));
    }
    for at in 0..dump.len() {
        let mut damaged = dump.clone();
        damaged[at] ^= 1;
        assert_eq!(decode(&damaged), Err(FOOTER.into()));
    }
    assert_eq!(decode(&with_footer(&[1, 0])), Err("ERR Bad data format".into()));
    assert!(decode(&with_footer(&[7, 0, 0])).unwrap_err().contains("the module type AAAAAAAAA"));
}

#[test]
fn the_strings_of_a_short_dump_unpack_to_a_limited_size() {
    // An LZF string: one zero byte, and back-references that each expand to 264 more zeros.
    let zeros = |references: usize| {
        let packed = [&[0, 0][..], &[0xe0, 0xff, 0].repeat(references)].concat();
        let length = |bytes: usize| [&[0x80][..], &(bytes as u32).to_be_bytes()].concat();
        [&[0xc3][..], &length(packed.len()), &length(1 + 264 * references), &packed].concat()
    };
    let list = |elements: &[Vec<u8>]| {
        with_footer(&[&[1, elements.len() as u8][..], &elements.concat()].concat())
    };
    let short = Content::List(vec![vec![0; 265], vec![0; 529]]);
    assert_eq!(decode(&list(&[zeros(1), zeros(2)])), Ok(short));
    // The string has 79 MB in 900 KB.
    let too_large = Failure::TooLarge { size: 79_200_001, limit: 64 << 20 };
    assert_eq!(decode(&list(&[zeros(300_000)])), Err(too_large.to_string()));
}

#[test]
fn any_bytes_with_a_right_checksum_are_read_or_refused() {
    // Use a fixed generator, so that a failure can be reproduced.
    let mut state = 1_u64;
    let mut next = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 33) as usize
    };
    for _ in 0..200_000 {
        let mut body = vec![next() as u8 % 30, 1 + next() as u8 % 3, next() as u8 % 64];
        body.extend((0..next() % 60).map(|_| next() as u8));
        if let Some(content) = decode(&with_footer(&body)).ok().filter(|it| *it != Content::Stream)
        {
            assert_eq!(decode(&encode(&content)), Ok(content));
        }
    }
}

#[test]
fn a_released_entry_has_no_consumer_in_a_piece_although_a_consumer_has_an_empty_name() {
    let id = (5_u128 << 64).to_be_bytes();
    let time = 7_u64.to_le_bytes();
    let parts: &[&[u8]] = &[
        // No nodes, the length, the last, first and highest deleted id, and the entries ever added.
        &[form::STREAM_WITH_RELEASED, 0, 0, 5, 0, 0, 0, 5, 0, 1],
        // The group `g`, with its last delivered id and the number of entries that it has read.
        &[1, 1, b'g', 5, 0, 1],
        // One pending entry, which was delivered once.
        &[&[1][..], &id, &[0; 8], &[1]].concat(),
        // The consumers "" and "bob", without pending entries.
        &[&[2, 0][..], &time, &time, &[0]].concat(),
        &[&b"\x03bob"[..], &time, &time, &[0]].concat(),
        // One released entry.
        &[&[1][..], &id].concat(),
        // The limits for producers, no producers, and their statistics.
        &[60, 60, 0, 0, 0],
    ];
    let dump = super::dump::finish(parts.concat(), version::REDIS_8_6);
    let mut splitter = Splitter::default();
    let split = super::decode(&dump, None, |item| {
        splitter.add(item);
        Ok(())
    });
    split.unwrap();
    splitter.finish();
    let mut consumers = Vec::new();
    let decoded = super::decode(&splitter.next_piece().unwrap().dump, None, |item| {
        if let Item::Stream(StreamItem::Pending { consumer, .. }) = item {
            consumers.push(consumer.to_vec());
        }
        Ok(())
    });
    decoded.unwrap();
    assert_eq!(consumers, strings(&[""]));
}
