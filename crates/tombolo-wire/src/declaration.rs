//! Encoding of a table's declaration and its history.

use crate::error::Problem;
use crate::parts::{read_option, read_table_name, write_option};
use crate::read::{Read, Reader};
use crate::write;
use std::time::Duration;
use tombolo_core::{
    Arguments, Consistency, Declaration, Epochs, Evict, Kind, Merge, Message, OwnerDown, Past,
    Policy, is_full_name,
};

const KIND_SET: u8 = 1;
const KIND_ORDERED_SET: u8 = 2;
const KIND_BAG: u8 = 3;

const OWNER_DOWN_KEEP: u8 = 1;
const OWNER_DOWN_HIDE: u8 = 2;

const MERGE_AUTO: u8 = 1;
const MERGE_HOLD: u8 = 2;

const EVENTUAL: u8 = 0;
const ORDERED: u8 = 1;

const NO_EVICTION: u8 = 0;
const EVICT_ALL_KEYS_LRU: u8 = 1;
const EVICT_ALL_KEYS_LFU: u8 = 2;
const EVICT_ALL_KEYS_RANDOM: u8 = 3;
const EVICT_VOLATILE_LRU: u8 = 4;
const EVICT_VOLATILE_LFU: u8 = 5;
const EVICT_VOLATILE_RANDOM: u8 = 6;
const EVICT_VOLATILE_TTL: u8 = 7;

/// Encoded length of an earlier declaration, in bytes.
const PAST: usize = 9;

/// Maximum length of a policy's argument, in bytes.
const MAX_WORD: usize = 200;

pub(crate) fn write_declare(
    out: &mut Vec<u8>,
    name: &str,
    declaration: &Declaration,
    epochs: &Epochs,
) {
    write::string(out, name);
    out.push(match declaration.kind {
        Kind::Set => KIND_SET,
        Kind::OrderedSet => KIND_ORDERED_SET,
        Kind::Bag => KIND_BAG,
    });
    write_policy(out, &declaration.policy);
    out.push(match declaration.owner_down {
        OwnerDown::Keep => OWNER_DOWN_KEEP,
        OwnerDown::Hide => OWNER_DOWN_HIDE,
    });
    out.push(match declaration.merge {
        Merge::Auto => MERGE_AUTO,
        Merge::Hold => MERGE_HOLD,
    });
    // 0 encodes "no time to live". A time to live of 0 cannot be declared.
    write::varint(out, declaration.ttl_millis().unwrap_or(0));
    write::varint(out, declaration.fragments.into());
    out.push(match declaration.consistency {
        Consistency::Eventual => EVENTUAL,
        Consistency::Ordered => ORDERED,
    });
    // 0 encodes "no memory limit". A limit of 0 bytes cannot be declared.
    write::varint(out, declaration.max_memory.unwrap_or(0));
    out.push(evict_code(declaration.evict));
    write::count(out, epochs.past().len());
    for past in epochs.past() {
        write::u64(out, past.declaration);
        write::flag(out, past.last_writer_wins);
    }
    write::flag(out, epochs.is_settled());
}

#[deny(clippy::wildcard_enum_match_arm)]
fn evict_code(evict: Evict) -> u8 {
    match evict {
        Evict::NoEviction => NO_EVICTION,
        Evict::AllKeysLru => EVICT_ALL_KEYS_LRU,
        Evict::AllKeysLfu => EVICT_ALL_KEYS_LFU,
        Evict::AllKeysRandom => EVICT_ALL_KEYS_RANDOM,
        Evict::VolatileLru => EVICT_VOLATILE_LRU,
        Evict::VolatileLfu => EVICT_VOLATILE_LFU,
        Evict::VolatileRandom => EVICT_VOLATILE_RANDOM,
        Evict::VolatileTtl => EVICT_VOLATILE_TTL,
        _ => unreachable!("clippy refuses an eviction policy without an arm"),
    }
}

pub(crate) fn read_declare(reader: &mut Reader<'_>) -> Read<Message> {
    reader.rename("declare");
    // Struct fields are evaluated in source order, which must match the order of the encoding.
    Ok(Message::Declare {
        name: read_table_name(reader, is_full_name)?,
        declaration: Declaration {
            kind: read_kind(reader)?,
            policy: read_policy(reader)?,
            owner_down: match reader.u8("owner down")? {
                OWNER_DOWN_KEEP => OwnerDown::Keep,
                OWNER_DOWN_HIDE => OwnerDown::Hide,
                other => return Err(reader.error("owner down", Problem::Unknown(other.into()))),
            },
            merge: match reader.u8("merge")? {
                MERGE_AUTO => Merge::Auto,
                MERGE_HOLD => Merge::Hold,
                other => return Err(reader.error("merge", Problem::Unknown(other.into()))),
            },
            ttl: Some(Duration::from_millis(reader.varint("ttl")?)).filter(|ttl| !ttl.is_zero()),
            fragments: read_count(reader, "fragments")?,
            consistency: match reader.u8("consistency")? {
                EVENTUAL => Consistency::Eventual,
                ORDERED => Consistency::Ordered,
                other => return Err(reader.error("consistency", Problem::Unknown(other.into()))),
            },
            max_memory: Some(reader.varint("max memory")?).filter(|bytes| *bytes > 0),
            evict: read_evict(reader)?,
        },
        epochs: read_epochs(reader)?,
    })
}

/// Reads a 16-bit count without checking its range. The node checks the range later, and can then
/// name the table in its error.
fn read_count(reader: &mut Reader<'_>, field: &'static str) -> Read<u16> {
    let count = reader.varint(field)?;
    u16::try_from(count).map_err(|_| reader.error(field, Problem::Unknown(count)))
}

fn read_kind(reader: &mut Reader<'_>) -> Read<Kind> {
    match reader.u8("kind of table")? {
        KIND_SET => Ok(Kind::Set),
        KIND_ORDERED_SET => Ok(Kind::OrderedSet),
        KIND_BAG => Ok(Kind::Bag),
        other => Err(reader.error("kind of table", Problem::Unknown(other.into()))),
    }
}

fn read_evict(reader: &mut Reader<'_>) -> Read<Evict> {
    match reader.u8("evict")? {
        NO_EVICTION => Ok(Evict::NoEviction),
        EVICT_ALL_KEYS_LRU => Ok(Evict::AllKeysLru),
        EVICT_ALL_KEYS_LFU => Ok(Evict::AllKeysLfu),
        EVICT_ALL_KEYS_RANDOM => Ok(Evict::AllKeysRandom),
        EVICT_VOLATILE_LRU => Ok(Evict::VolatileLru),
        EVICT_VOLATILE_LFU => Ok(Evict::VolatileLfu),
        EVICT_VOLATILE_RANDOM => Ok(Evict::VolatileRandom),
        EVICT_VOLATILE_TTL => Ok(Evict::VolatileTtl),
        other => Err(reader.error("evict", Problem::Unknown(other.into()))),
    }
}

fn write_policy(out: &mut Vec<u8>, policy: &Policy) {
    out.push(policy.facts().number);
    let Arguments { first, per } = policy.arguments();
    if let Some(first) = first {
        write::string(out, &first);
    }
    if let Some(per) = per {
        write_option(out, per.as_deref(), write::string);
    }
}

/// Reads a policy. Refuses one whose text would not parse to the same policy: the text appears in
/// logs and hashes, and must mean the same on every node.
fn read_policy(reader: &mut Reader<'_>) -> Read<Policy> {
    let number = reader.u8("policy")?;
    let Some(policy) = Policy::numbered(number) else {
        return Err(reader.error("policy", Problem::Unknown(number.into())));
    };
    let Arguments { mut first, mut per } = policy.arguments();
    if let Some(first) = &mut first {
        *first = reader.short_string("argument of the policy", MAX_WORD)?;
    }
    if let Some(per) = &mut per {
        let field = "second key of the policy";
        *per = read_option(reader, field, |reader| reader.short_string(field, MAX_WORD))?;
    }
    let policy = policy.with(Arguments { first, per });
    // Only the parser knows which characters a name may have.
    match policy.to_string().parse::<Policy>() {
        Ok(same) if same == policy => Ok(policy),
        _ => Err(reader.error("policy", Problem::Policy)),
    }
}

fn read_epochs(reader: &mut Reader<'_>) -> Read<Epochs> {
    let past = reader.list("epochs", PAST, |reader| {
        Ok(Past { declaration: reader.u64("epochs")?, last_writer_wins: reader.flag("epochs")? })
    })?;
    let count = past.len();
    let limit = Epochs::MOST;
    let settled = reader.flag("in use")?;
    // An epoch number must fit into one byte.
    let many = || reader.error("epochs", Problem::Many { count, limit });
    Epochs::from_past(past, settled).ok_or_else(many)
}
