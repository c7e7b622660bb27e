//! The configurations in which rule "Expired collections" must hold, and those that refute its
//! wrong variants.

use super::{Exemption, Limits, Step, Variant};

const TWO: Limits = Limits {
    nodes: 2,
    writers: 2,
    names: 1,
    ticks: 1,
    commands: 4,
    gc_ops: None,
    prelude: &[],
    wrong: &[],
    denied: None,
};
const ONE_WRITER: Limits = Limits { writers: 1, names: 2, ticks: 2, ..TWO };
const THREE: Limits = Limits { nodes: 3, commands: 3, prelude: STORED_BY_TWO, ..TWO };
const OPS: Limits = Limits { gc_ops: Some(2), ..TWO };
const EXPIRING: &[Step] = &[Step::Add(0, 0), Step::Expire(0, 10)];
const EXPIRED: &[Step] = &[Step::Add(0, 0), Step::Expire(0, 10), Step::Tick];
const AFTER_EXPIRY: Limits = Limits { ticks: 2, prelude: EXPIRED, ..TWO };
const NEW_KEY: Limits = Limits { commands: 5, prelude: EXPIRED, ..ONE_WRITER };
const TTL_UPDATE: Limits = Limits { names: 2, ticks: 2, prelude: EXPIRING, ..TWO };
const STORED_BY_TWO: &[Step] = &[Step::Add(0, 0), Step::Sync(1, 0), Step::Persist(0)];
const SHARED: &[Step] =
    &[Step::Add(0, 0), Step::Sync(1, 0), Step::Expire(1, 10), Step::Tick, Step::ReclaimElements(1)];
const STORED_BY_ALL: &[Step] = &[Step::Add(0, 0), Step::Sync(1, 0), Step::Sync(2, 0)];
const SIBLINGS: &[Step] = &[Step::Add(0, 0), Step::Expire(0, 10), Step::Add(1, 0)];
const SHORTENED: &[Step] =
    &[Step::Add(0, 0), Step::Persist(0), Step::Op(1, 0), Step::Expire(1, 10), Step::Tick];
const MORE_GC_OPS: Limits = Limits { gc_ops: Some(3), prelude: SHORTENED, ..OPS };
const THREE_WITH_OPS: Limits = Limits { nodes: 3, commands: 3, prelude: SHARED, ..OPS };
const ALL_STORE: Limits = Limits { prelude: STORED_BY_ALL, ..THREE };
const EXTENDED: &[Step] =
    &[Step::Add(0, 0), Step::Expire(0, 10), Step::Sync(1, 0), Step::Persist(1)];
const ADOPTED: Limits = Limits { prelude: EXTENDED, ..THREE_WITH_OPS };
const OUTRANKED: &[Step] =
    &[Step::Add(0, 0), Step::Sync(1, 0), Step::Expire(0, 20), Step::Expire(1, 10), Step::Tick];
const RELAYED: Limits = Limits { prelude: EXPIRED, ..THREE_WITH_OPS };
const WITH_SIBLINGS: Limits = Limits { commands: 4, prelude: SIBLINGS, ..THREE };

/// The configurations of the tests. They include each one in [`WRONG`], with the right rule.
pub const SMALL: &[Limits] = &[
    TWO,
    ONE_WRITER,
    THREE,
    OPS,
    AFTER_EXPIRY,
    NEW_KEY,
    TTL_UPDATE,
    THREE_WITH_OPS,
    RELAYED,
    MORE_GC_OPS,
    WITH_SIBLINGS,
    ALL_STORE,
    ADOPTED,
];

/// The configurations of the binary.
pub const LARGE: &[Limits] = &[
    Limits { names: 2, ticks: 2, ..TWO },
    Limits { commands: 5, ..TWO },
    Limits { commands: 6, ticks: 1, ..ONE_WRITER },
    Limits { commands: 4, ..THREE },
    Limits { names: 2, gc_ops: Some(3), ..OPS },
    Limits { nodes: 3, writers: 3, commands: 3, ..OPS },
];

/// One configuration for each wrong variant.
pub const WRONG: &[Limits] = &[
    Limits { wrong: &[Variant::FreeingDeletes], ..ONE_WRITER },
    Limits { wrong: &[Variant::PersistedTtlRecordDeleted], ..ONE_WRITER },
    Limits { wrong: &[Variant::AnyTtlRecordCovers], ..ONE_WRITER },
    Limits { wrong: &[Variant::DeadTtlRecordCovers], ..TWO },
    Limits { wrong: &[Variant::SiblingTtlRecordsReclaimed], ..THREE },
    Limits { wrong: &[Variant::ExpiredTtlRecordCovers], ..AFTER_EXPIRY },
    Limits { wrong: &[Variant::CreationTimeOnlyInherited], ..OPS },
    Limits { wrong: &[Variant::EarlyReclaimIgnored], ..THREE_WITH_OPS },
    Limits { wrong: &[Variant::ConfirmationNotAwaited], ..OPS },
    Limits { wrong: &[Variant::OfferNotAwaited], ..OPS },
    Limits { wrong: &[Variant::OfferIgnored], ..THREE_WITH_OPS },
    Limits { wrong: &[Variant::CreationTimeOfLoserInherited], ..NEW_KEY },
    Limits { wrong: &[Variant::OnlyReclaimersAwait], ..RELAYED },
    Limits { wrong: &[Variant::RefusalIsFinal], ..MORE_GC_OPS },
    Limits { wrong: &[Variant::AdoptionIsFinal], ..ADOPTED },
    Limits { wrong: &[Variant::ChunkKillsReclaimed], ..WITH_SIBLINGS },
    Limits { wrong: &[Variant::WinnerDeleted], ..TWO },
    Limits { wrong: &[Variant::WinnerGoesFirst], ..ALL_STORE },
];

/// One configuration for each exemption, in which the rule breaks a promise without it.
pub const WITHOUT_AN_EXEMPTION: &[Limits] = &[
    Limits { denied: Some(Exemption::WrittenAnew), ..TTL_UPDATE },
    Limits { denied: Some(Exemption::ElementMissed), ..TWO },
    Limits { denied: Some(Exemption::SiblingHidden), ..TWO },
    Limits { denied: Some(Exemption::LoserOutlives), prelude: OUTRANKED, ..AFTER_EXPIRY },
    Limits { denied: Some(Exemption::TtlRecordRefused), ..THREE_WITH_OPS },
];
