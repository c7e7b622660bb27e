//! The evidence for `docs/internals/decisions/own-messagepack-serializer.md`.
//!
//! Each test gives `rmp-serde` the bytes in the backup of 0.3.0, or compares its output with those
//! bytes. If a test fails after an update of `rmp-serde`, a gap has closed: update the decision.

use super::restored_node;
use super::samples::{Payload, Sample, samples};
use crate::common::content;
use rmp_serde::config::BytesMode;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Encodes with the options that come closest to Tombolo's format.
fn encode(value: &impl Serialize, mode: BytesMode) -> Vec<u8> {
    let serializer = rmp_serde::Serializer::new(Vec::new());
    let mut serializer = serializer.with_struct_map().with_human_readable().with_bytes(mode);
    value.serialize(&mut serializer).unwrap();
    serializer.into_inner()
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, rmp_serde::decode::Error> {
    T::deserialize(&mut rmp_serde::Deserializer::new(bytes).with_human_readable())
}

/// Returns each sample with the bytes that 0.3.0 stored for it as a key.
async fn stored_keys() -> Vec<(Sample, Vec<u8>)> {
    let mut records = content(&restored_node().await.as_ref().raw_table("keys").unwrap());
    records.sort_by(|one, other| one.1.cmp(&other.1));
    samples().into_iter().zip(records.into_iter().map(|(key, _)| key)).collect()
}

/// Returns each sample with the bytes that 0.3.0 stored for it as a value.
async fn stored_values() -> Vec<(Sample, Vec<u8>)> {
    let records = content(&restored_node().await.as_ref().raw_table("values").unwrap());
    samples().into_iter().zip(records.into_iter().map(|(_, value)| value)).collect()
}

/// Returns the variant names of the samples that `has_gap` selects, sorted and joined by spaces.
fn variants(stored: &[(Sample, Vec<u8>)], has_gap: impl Fn(&Sample, &[u8]) -> bool) -> String {
    let name = |sample: &Sample| format!("{sample:?}").split('(').next().unwrap().to_owned();
    let selected = stored.iter().filter(|(sample, bytes)| has_gap(sample, bytes));
    let names: BTreeSet<String> = selected.map(|(sample, _)| name(sample)).collect();
    Vec::from_iter(names).join(" ")
}

#[tokio::test]
async fn no_mode_of_rmp_serde_encodes_these_keys_as_0_3_0_did() {
    let modes = [BytesMode::Normal, BytesMode::ForceIterables, BytesMode::ForceAll];
    let differs =
        |key: &Sample, stored: &[u8]| modes.iter().all(|mode| encode(key, *mode) != stored);
    assert_eq!(
        variants(&stored_keys().await, differs),
        "ByteNewtypes BytePair ByteSet HashMap HashSet LargeI128 LargeU128 NestedOption \
         OptionalUnit ShortByteArray SmallU128 UnitStruct"
    );
}

#[tokio::test]
async fn rmp_serde_cannot_read_these_values_of_0_3_0() {
    assert_eq!(
        variants(&stored_values().await, |_, stored| decode::<Sample>(stored).is_err()),
        "ByteNewtypes LargeI128 LargeU128 NestedOption OptionalUnit TaggedBytes"
    );
}

#[tokio::test]
async fn rmp_serde_reads_binary_data_of_0_3_0_as_text_without_an_error() {
    let changed: Vec<(Sample, Sample)> = stored_values()
        .await
        .into_iter()
        .filter_map(|(written, stored)| Some((written, decode(&stored).ok()?)))
        .filter(|(written, read)| written != read)
        .collect();
    let written = Sample::UntaggedBytes(Payload::Binary(b"hi".to_vec()));
    let read = Sample::UntaggedBytes(Payload::Text("hi".to_owned()));
    assert_eq!(changed, [(written, read)]);
}

#[test]
fn the_depth_limit_of_rmp_serde_does_not_count_enum_variants() {
    #[derive(Serialize, Deserialize, PartialEq, Debug)]
    enum Chain {
        End,
        Link(Box<Chain>),
    }
    let chain = (0..50).fold(Chain::End, |rest, _| Chain::Link(Box::new(rest)));
    let bytes = encode(&chain, BytesMode::Normal);
    let mut deserializer = rmp_serde::Deserializer::new(&bytes[..]);
    deserializer.set_max_depth(5);
    assert_eq!(Chain::deserialize(&mut deserializer).unwrap(), chain);
}
