//! Size and speed of formats for typed values, and the time of a read:
//! `cargo bench -p tombolo --bench formats`.
//!
//! Each round measures all formats, because the speed of a machine drifts. The output is the median
//! of the rounds.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::hint::black_box;
use std::time::Instant;
use tombolo::Table;
use tombolo_node::encoding::msgpack;

const ROUNDS: usize = 15;
const REPEATS: u32 = 20_000;

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
struct Place {
    longitude: f64,
    latitude: f64,
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
struct Session {
    user: String,
    node: String,
    opened: u64,
    address: [u8; 4],
    port: u16,
    state: State,
    language: Option<String>,
    roles: Vec<String>,
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug)]
enum State {
    Online { devices: u32 },
}

/// A format with its name.
struct Format<T> {
    name: &'static str,
    write: fn(&T) -> Vec<u8>,
    read: fn(&[u8]) -> T,
}

fn formats<T: Serialize + DeserializeOwned>() -> [Format<T>; 5] {
    [
        Format {
            name: "tombolo (MessagePack)",
            write: |value| msgpack::encode(Vec::with_capacity(128), value).unwrap(),
            read: |bytes| msgpack::decode(bytes).unwrap(),
        },
        Format {
            name: "rmp-serde (MessagePack)",
            write: |value| {
                let mut out = Vec::with_capacity(128);
                rmp_serde::encode::write_named(&mut out, value).unwrap();
                out
            },
            read: |bytes| rmp_serde::from_slice(bytes).unwrap(),
        },
        Format {
            name: "ciborium (CBOR)",
            write: |value| {
                let mut out = Vec::with_capacity(128);
                ciborium::into_writer(value, &mut out).unwrap();
                out
            },
            read: |bytes| ciborium::from_reader(bytes).unwrap(),
        },
        Format {
            name: "serde_json (JSON)",
            write: |value| {
                let mut out = Vec::with_capacity(128);
                serde_json::to_writer(&mut out, value).unwrap();
                out
            },
            read: |bytes| serde_json::from_slice(bytes).unwrap(),
        },
        Format {
            name: "postcard (no names)",
            write: |value| postcard::serialize_with_flavor(value, Vec::with_capacity(128)).unwrap(),
            read: |bytes| postcard::from_bytes(bytes).unwrap(),
        },
    ]
}

/// Returns the nanoseconds of one call.
fn time(mut call: impl FnMut()) -> f64 {
    let begun = Instant::now();
    (0..REPEATS).for_each(|_| call());
    begun.elapsed().as_secs_f64() * 1e9 / f64::from(REPEATS)
}

fn median(mut figures: Vec<f64>) -> f64 {
    figures.sort_unstable_by(f64::total_cmp);
    figures[figures.len() / 2]
}

fn measure<T: Serialize + DeserializeOwned>(what: &str, value: &T) {
    println!("{what:<28}{:>8}{:>12}{:>12}", "bytes", "write, ns", "read, ns");
    let formats = formats::<T>();
    let mut writes = vec![Vec::new(); formats.len()];
    let mut reads = vec![Vec::new(); formats.len()];
    for _ in 0..ROUNDS {
        for (at, format) in formats.iter().enumerate() {
            let bytes = (format.write)(value);
            writes[at].push(time(|| drop(black_box((format.write)(black_box(value))))));
            reads[at].push(time(|| drop(black_box((format.read)(black_box(&bytes))))));
        }
    }
    for (format, (write, read)) in formats.iter().zip(writes.into_iter().zip(reads)) {
        let size = (format.write)(value).len();
        println!("  {:<26}{size:>8}{:>12.0}{:>12.0}", format.name, median(write), median(read));
    }
}

#[derive(Serialize, Deserialize)]
struct Login<Text> {
    user: Text,
    node: Text,
    opened: u64,
    port: u16,
    is_admin: bool,
}

/// Times the reads of a table that fits the processor's caches.
async fn measure_reads() -> Result<(), Box<dyn std::error::Error>> {
    let node = tombolo::Node::builder().listen("127.0.0.1:0".parse()?).start().await?;
    let logins = node.open::<Table<String, Login<String>>>("logins").await?;
    let keys: Vec<String> = (0..1_000).map(|number| format!("token-{number}")).collect();
    for key in &keys {
        let login = Login {
            user: "ada".into(),
            node: "node-17".into(),
            opened: 1 << 40,
            port: 50_812,
            is_admin: true,
        };
        logins.insert(key, &login).await?;
    }
    let contains: &dyn Fn(&str) -> bool = &|key| logins.contains(key);
    let reads = [
        ("contains", contains),
        ("get_ref and decode", &|key| {
            logins.get_ref(key).is_some_and(|it| black_box(it.decode::<Login<&str>>()).is_ok())
        }),
        ("get", &|key| black_box(logins.get(key)).is_ok()),
    ];
    println!("a read of five fields, ns");
    for (name, read) in reads {
        let mut keys = keys.iter().cycle();
        let rounds =
            (0..ROUNDS).map(|_| time(|| assert!(keys.next().is_some_and(|key| read(key)))));
        println!("  {name:<26}{:>8.0}", median(rounds.collect()));
    }
    Ok(())
}

fn main() {
    // `cargo test` also runs benchmarks, but without this argument. Then there is nothing to
    // measure.
    if !std::env::args().any(|argument| argument == "--bench") {
        return;
    }
    measure("a number", &4711u32);
    measure("a text of 100 letters", &"x".repeat(100));
    measure("a list of 100 bytes", &Vec::from_iter(100..200u8));
    measure("an array of 16 bytes", &[200u8; 16]);
    measure("a struct of two floats", &Place { longitude: 18.65, latitude: 54.35 });
    let session = Session {
        user: "ada".to_owned(),
        node: "node-17".to_owned(),
        opened: 1_790_000_000_000,
        address: [10, 0, 0, 7],
        port: 50_812,
        state: State::Online { devices: 3 },
        language: Some("en".to_owned()),
        roles: vec!["admin".to_owned(), "author".to_owned()],
    };
    measure("a session of eight fields", &session);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(measure_reads()).unwrap();
}
