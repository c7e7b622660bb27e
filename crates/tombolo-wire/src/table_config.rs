//! The encoding of a table's configuration, and of the history of its earlier versions.
//!
//! A node announces each of its tables to its peers with this frame, so that they can compare their
//! configurations. A version of a record is merged by the rules that applied when it was written,
//! so the frame also summarises each earlier configuration. Backups use the same frame, with one
//! difference: see [`ConfigLayout`].

use crate::fields::{read_option, read_table_name, write_option};
use crate::framing::framed;
use crate::read::{DecodeError, DecodeProblem, DecodeResult, FieldReader};
use crate::write::{self, Tags};
use std::time::Duration;
use tombolo_core::{
    Arguments, ConfigHistory, Consistency, Encoding, Evict, Kind, Merge, OwnerDown, PastConfig,
    Policy, PolicyParts, TableConfig, is_full_name,
};

const KINDS: Tags<Kind> = &[(1, Kind::Set), (2, Kind::OrderedSet), (3, Kind::Bag)];
const ENCODINGS: Tags<Encoding> = &[(0, Encoding::Bytes), (1, Encoding::Typed)];
const OWNER_DOWNS: Tags<OwnerDown> = &[(1, OwnerDown::Keep), (2, OwnerDown::Hide)];
const MERGES: Tags<Merge> = &[(1, Merge::Auto), (2, Merge::Manual)];
const CONSISTENCIES: Tags<Consistency> = &[
    (0, Consistency::Eventual),
    (1, Consistency::Ordered),
    (2, Consistency::Strict),
    (3, Consistency::Zonal),
];
const EVICTS: Tags<Evict> = &[
    (0, Evict::NoEviction),
    (1, Evict::AllKeysLru),
    (2, Evict::AllKeysLfu),
    (3, Evict::AllKeysRandom),
    (4, Evict::VolatileLru),
    (5, Evict::VolatileLfu),
    (6, Evict::VolatileRandom),
    (7, Evict::VolatileTtl),
];

/// Encoded length in bytes of one item of a table's history: the summary of a configuration that
/// the table had before it was altered.
const PAST_CONFIG_BYTES: usize = 9;

// Flags in the last byte of an earlier configuration's summary: its conflict policy was
// `last_writer_wins`, and its consistency mode was `zonal`.
const PAST_LAST_WRITER_WINS: u8 = 1;
const PAST_ZONAL: u8 = 2;

/// Maximum length in bytes of a name that a conflict policy has as its argument.
const MAX_ARGUMENT_BYTES: usize = 200;

/// The kind of the frame with a table's name and configuration.
pub(crate) const TABLE_CONFIG: u8 = 2;

/// The two layouts of the frame with a table's configuration.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConfigLayout {
    /// On links, in snapshots and in the Raft log.
    Message,
    /// In backups, which all releases must be able to read. Releases up to 0.3.0 could split a
    /// table into several *fragments*, so this layout has the number of fragments after the TTL.
    /// That number is now always written as 1. A backup stores the keys of all fragments as those
    /// of one table.
    Backup,
}

/// Appends the frame with a table's name and configuration, in the layout of backups.
pub fn encode_backup_config(out: &mut Vec<u8>, name: &str, config: &TableConfig) {
    // A table that a restore creates has never been altered, so a backup needs no earlier
    // configurations.
    let versions = ConfigHistory::default();
    framed(out, TABLE_CONFIG, |out| {
        write_config_message(out, ConfigLayout::Backup, name, config, &versions)
    });
}

/// A table's name and configuration, as a backup stores them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BackupTable {
    /// The name of the table.
    pub name: String,
    /// The table's configuration.
    pub config: TableConfig,
    /// True if the table was split into fragments, which releases up to 0.3.0 could do.
    pub had_fragments: bool,
}

/// Decodes the frame that [`encode_backup_config`] writes.
///
/// # Errors
///
/// [`DecodeError`] if the frame is anything else.
pub fn decode_backup_config(frame: &[u8]) -> Result<BackupTable, DecodeError> {
    let mut reader = FieldReader::new("declare", frame);
    reader.tag("kind of frame", &[(TABLE_CONFIG, ())])?;
    let (table, _) = read_table_config(&mut reader, ConfigLayout::Backup)?;
    reader.end()?;
    Ok(table)
}

pub(crate) fn write_config_message(
    out: &mut Vec<u8>,
    layout: ConfigLayout,
    name: &str,
    config: &TableConfig,
    versions: &ConfigHistory,
) {
    write::string(out, name);
    write::tag(out, KINDS, &config.kind);
    write_policy(out, &config.policy);
    write::tag(out, OWNER_DOWNS, &config.owner_down);
    write::tag(out, MERGES, &config.merge);
    // 0 encodes "no TTL". That is unambiguous, because a table cannot have a TTL of 0.
    write::varint(out, config.ttl_millis().unwrap_or(0));
    if layout == ConfigLayout::Backup {
        write::varint(out, 1);
    }
    write::tag(out, CONSISTENCIES, &config.consistency);
    // 0 encodes "no memory limit". That is unambiguous, because a table cannot have a limit of 0.
    write::varint(out, config.max_memory.unwrap_or(0));
    write::tag(out, EVICTS, &config.evict);
    write::tag(out, ENCODINGS, &config.encoding);
    write::list(out, versions.past(), |out, past| {
        write::u64(out, past.config);
        let policy = if past.last_writer_wins { PAST_LAST_WRITER_WINS } else { 0 };
        let consistency = if past.is_zonal { PAST_ZONAL } else { 0 };
        out.push(policy | consistency);
    });
    write::flag(out, versions.is_settled());
}

/// Reads a table configuration in the layout [`ConfigLayout::Message`].
pub(crate) fn read_config_message(
    reader: &mut FieldReader<'_>,
) -> DecodeResult<(String, TableConfig, ConfigHistory)> {
    let (table, versions) = read_table_config(reader, ConfigLayout::Message)?;
    Ok((table.name, table.config, versions))
}

fn read_table_config(
    reader: &mut FieldReader<'_>,
    layout: ConfigLayout,
) -> DecodeResult<(BackupTable, ConfigHistory)> {
    reader.name_frame("declare");
    let name = read_table_name(reader, is_full_name)?;
    let kind = reader.tag("kind of table", KINDS)?;
    let policy = read_policy(reader)?;
    let owner_down = reader.tag("owner down", OWNER_DOWNS)?;
    let merge = reader.tag("merge", MERGES)?;
    let ttl = Some(Duration::from_millis(reader.varint("ttl")?)).filter(|ttl| !ttl.is_zero());
    let had_fragments = layout == ConfigLayout::Backup && reader.varint("fragments")? > 1;
    let consistency = reader.tag("consistency", CONSISTENCIES)?;
    let max_memory = Some(reader.varint("max memory")?).filter(|bytes| *bytes > 0);
    let evict = reader.tag("evict", EVICTS)?;
    let encoding = reader.tag("encoding", ENCODINGS)?;
    let config = TableConfig {
        kind,
        policy,
        owner_down,
        merge,
        ttl,
        consistency,
        max_memory,
        evict,
        encoding,
    };
    Ok((BackupTable { name, config, had_fragments }, read_config_versions(reader)?))
}

fn write_policy(out: &mut Vec<u8>, policy: &Policy) {
    out.push(policy.info().number);
    let Arguments { first, per } = policy.arguments();
    if let Some(first) = first {
        write::string(out, &first);
    }
    if let Some(per) = per {
        write_option(out, per.as_deref(), write::string);
    }
}

/// Reads a conflict policy. Refuses a policy whose text form would not parse back to the same
/// policy. That text appears in logs and is hashed, so it must mean the same on every node.
fn read_policy(reader: &mut FieldReader<'_>) -> DecodeResult<Policy> {
    let number = reader.u8("policy")?;
    let Some(policy) = Policy::numbered(number) else {
        return Err(reader.unknown("policy", number));
    };
    let Arguments { mut first, mut per } = policy.arguments();
    if let Some(first) = &mut first {
        *first = reader.short_string("argument of the policy", MAX_ARGUMENT_BYTES)?;
    }
    if let Some(per) = &mut per {
        let field = "second key of the policy";
        *per = read_option(reader, field, |reader| reader.short_string(field, MAX_ARGUMENT_BYTES))?;
    }
    let policy = policy.with(Arguments { first, per });
    // Only the parser knows which characters a name may have.
    match policy.to_string().parse::<Policy>() {
        Ok(same) if same == policy => Ok(policy),
        _ => Err(reader.error("policy", DecodeProblem::Policy)),
    }
}

fn read_config_versions(reader: &mut FieldReader<'_>) -> DecodeResult<ConfigHistory> {
    let past = reader.list("config history", PAST_CONFIG_BYTES, |reader| {
        let config = reader.u64("config history")?;
        let bits = reader.u8("config history")?;
        if bits & !(PAST_LAST_WRITER_WINS | PAST_ZONAL) != 0 {
            return Err(reader.unknown("config history", bits));
        }
        let last_writer_wins = bits & PAST_LAST_WRITER_WINS != 0;
        Ok(PastConfig { config, last_writer_wins, is_zonal: bits & PAST_ZONAL != 0 })
    })?;
    let count = past.len();
    let limit = ConfigHistory::MAX_ALTERATIONS;
    let settled = reader.flag("in use")?;
    // A write names its configuration by the number of earlier ones, in one byte. That limits the
    // length of the history.
    let many = || reader.error("config history", DecodeProblem::TooManyItems { count, limit });
    ConfigHistory::from_past(past, settled).ok_or_else(many)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_in_a_backup_had_fragments_only_if_their_number_is_above_one() {
        const TTL: u8 = 100;
        let ttl = Some(Duration::from_millis(TTL.into()));
        let mut bytes = Vec::new();
        encode_backup_config(
            &mut bytes,
            "t",
            &TableConfig { ttl, ..TableConfig::last_writer_wins() },
        );
        let frame = &mut bytes[crate::framing::LENGTH_BYTES..];
        // The number of fragments follows the TTL.
        let number = 1 + frame.iter().position(|byte| *byte == TTL).unwrap();
        assert!(!decode_backup_config(frame).unwrap().had_fragments);
        frame[number] = 2;
        assert!(decode_backup_config(frame).unwrap().had_fragments);
    }

    // The matches have no wildcard, so adding a variant fails to compile until it has a tag.
    #[test]
    #[deny(clippy::wildcard_enum_match_arm)]
    fn every_value_has_its_tag() {
        fn check<T: Copy>(tags: Tags<T>, count: usize, tag: fn(T) -> u8) {
            assert_eq!(tags.len(), count);
            tags.iter().for_each(|(known, value)| assert_eq!(*known, tag(*value)));
        }
        check(KINDS, 3, |kind| match kind {
            Kind::Set => 1,
            Kind::OrderedSet => 2,
            Kind::Bag => 3,
        });
        check(OWNER_DOWNS, 2, |choice| match choice {
            OwnerDown::Keep => 1,
            OwnerDown::Hide => 2,
        });
        check(ENCODINGS, 2, |encoding| match encoding {
            Encoding::Bytes => 0,
            Encoding::Typed => 1,
        });
        check(MERGES, 2, |merge| match merge {
            Merge::Auto => 1,
            Merge::Manual => 2,
        });
        check(CONSISTENCIES, 4, |consistency| match consistency {
            Consistency::Eventual => 0,
            Consistency::Ordered => 1,
            Consistency::Strict => 2,
            Consistency::Zonal => 3,
        });
        check(EVICTS, 8, |evict| match evict {
            Evict::NoEviction => 0,
            Evict::AllKeysLru => 1,
            Evict::AllKeysLfu => 2,
            Evict::AllKeysRandom => 3,
            Evict::VolatileLru => 4,
            Evict::VolatileLfu => 5,
            Evict::VolatileRandom => 6,
            Evict::VolatileTtl => 7,
            _ => unreachable!("clippy refuses an eviction policy without an arm"),
        });
    }
}
