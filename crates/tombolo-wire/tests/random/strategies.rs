//! Strategies for all messages between nodes.

use proptest::collection::{btree_map, vec};
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;
use std::sync::Arc;
use tombolo_core::{
    Arguments, AtomicMessage, Chunk, ChunkKey, ConfigHistory, Consistency, DIGEST_PARTS, Dot,
    DotSet, Dots, Dropped, Encoding, Entry, Evict, ExecutedReply, ExecutedRequest, Following,
    Incarnation, JoinState, Kind, LATEST_START, LeaderPriority, LiveSet, Merge, Message, Millis,
    NodeId, NodeInfo, OpRef, OriginDigest, OriginalWrite, OwnerDown, PastConfig, Policy,
    PolicyParts, Refused, Reply, Request, RequestId, RequestRef, Route, SyncBegin, SyncBody,
    SyncEnd, SyncPurpose, SyncRequest, TableConfig, TableId, Timestamp, VersionVector, WriteMeta,
};
use tombolo_wire::hello::{
    ConnectionKind, Handshake, Hello, MAX_ACCEPTED, PROTOCOL, Refusal, Welcome,
};
use tombolo_wire::{DumpPage, DumpPart, DumpRecord, DumpRequest, OpsEncoder, PACKET_HEAD};

/// A record that owns the data of its `OpRef`.
#[derive(Clone, Debug)]
pub struct Op {
    pub key: Vec<u8>,
    pub entry: Entry,
    pub replaces: Vec<Dot>,
    pub after: Vec<Dot>,
    pub request: Option<ExecutedRequest>,
}

impl Op {
    pub fn as_ref(&self) -> OpRef<'_> {
        let request = self.request.as_ref().map(|known| RequestRef {
            id: known.id,
            floor: known.floor,
            payload: known.payload.as_deref(),
            is_payload_lost: known.is_payload_lost,
        });
        let key = &self.key;
        let entry = self.entry.as_ref();
        let replaces = &self.replaces;
        OpRef { key, entry, replaces, after: &self.after, request }
    }
}

fn request_id() -> impl Strategy<Value = RequestId> {
    (incarnation(), number()).prop_map(|(origin, number)| RequestId { origin, number })
}

fn reply_payload() -> impl Strategy<Value = Option<Arc<[u8]>>> {
    option::of(bytes().prop_map(Arc::from))
}

fn remembered() -> impl Strategy<Value = ExecutedRequest> {
    let payload =
        prop_oneof![reply_payload().prop_map(|payload| (payload, false)), Just((None, true))];
    let parts = (request_id(), number(), dot(), payload, any::<bool>());
    parts.prop_map(|(id, floor, dot, (payload, is_payload_lost), old)| ExecutedRequest {
        old,
        id,
        floor,
        dot,
        payload,
        is_payload_lost,
    })
}

fn request() -> impl Strategy<Value = Request> {
    let rest = (option::of(any::<u32>()), any::<u32>(), any::<u32>());
    (request_id(), number(), any::<bool>(), number(), bytes(), rest).prop_map(
        |(id, floor, is_lookup_only, after, call, (copies, ack_timeout, attempt))| Request {
            id,
            floor,
            attempt,
            is_lookup_only,
            after,
            call: call.into(),
            copies,
            ack_timeout,
        },
    )
}

fn reply() -> impl Strategy<Value = Reply> {
    let names = || vec(r"\PC{0,20}", 0..3);
    let done =
        (option::of(dot()), option::of(dot()), reply_payload(), any::<bool>(), names(), names())
            .prop_map(|(dot, read, payload, is_payload_lost, by, missing)| ExecutedReply {
                dot,
                read,
                payload,
                is_payload_lost,
                by: by.into(),
                missing,
            });
    let refused = prop_oneof![
        Just(Refused::Changed),
        Just(Refused::UnresolvedConflict),
        Just(Refused::TooLarge),
        Just(Refused::Overdue),
        Just(Refused::NoProcedure),
        Just(Refused::Panicked),
        Just(Refused::Contended),
        Just(Refused::Memory),
    ];
    prop_oneof![
        done.prop_map(Reply::Executed),
        refused.prop_map(Reply::Refused),
        Just(Reply::Uncertain),
        Just(Reply::Retry),
    ]
}

fn path() -> impl Strategy<Value = Vec<Incarnation>> {
    vec(any::<u64>().prop_map(Incarnation), 0..4)
}

fn following() -> impl Strategy<Value = Following> {
    let priorities = [LeaderPriority::Preferred, LeaderPriority::Ordinary, LeaderPriority::Leaving];
    let route = (r"\PC{0,20}", 0..1u64 << 50, 0..3usize, number(), path(), any::<u32>()).prop_map(
        move |(name, started, priority, term, path, cost)| {
            let leader = NodeId { name, started };
            Route { leader, priority: priorities[priority], term, path, cost }
        },
    );
    (option::of(route), number(), any::<bool>()).prop_map(|(route, serial, lease)| Following {
        route,
        serial,
        lease,
    })
}

fn atomic_message() -> impl Strategy<Value = AtomicMessage> {
    prop_oneof![
        Just(AtomicMessage::Ready),
        any::<bool>().prop_map(|defers| AtomicMessage::Defer { defers }),
        any::<bool>().prop_map(|wants_reply| AtomicMessage::CaughtUp { wants_reply }),
        following().prop_map(AtomicMessage::Following),
        (path(), number(), relayable()).prop_map(|(path, serial, body)| {
            AtomicMessage::Relayed { path, serial, body: body.into() }
        }),
        relayable(),
    ]
}

fn relayable() -> impl Strategy<Value = AtomicMessage> {
    prop_oneof![
        number().prop_map(|serial| AtomicMessage::Probe { serial }),
        (number(), any::<bool>())
            .prop_map(|(serial, serves)| AtomicMessage::ProbeReply { serial, serves }),
        request().prop_map(AtomicMessage::Request),
        (request_id(), any::<u32>(), reply())
            .prop_map(|(id, attempt, reply)| AtomicMessage::Reply { id, attempt, reply }),
    ]
}

/// The sender of the messages in the tests.
pub const SENDER: Incarnation = Incarnation(77);

/// Numbers of every magnitude, because a varint has a different length for each.
pub fn number() -> impl Strategy<Value = u64> {
    (any::<u64>(), 0u32..64).prop_map(|(bits, shift)| bits >> shift)
}

/// Sequence numbers up to the largest that a node accepts.
pub fn seq() -> impl Strategy<Value = u64> {
    number().prop_map(|number| number >> 3)
}

pub fn incarnation() -> impl Strategy<Value = Incarnation> {
    number().prop_map(Incarnation)
}

pub fn dot() -> impl Strategy<Value = Dot> {
    (incarnation(), seq()).prop_map(|(origin, seq)| Dot { origin, seq })
}

pub fn bytes() -> impl Strategy<Value = Vec<u8>> {
    vec(any::<u8>(), 0..200)
}

fn meta() -> impl Strategy<Value = WriteMeta> {
    let of = |(timestamp, origin)| OriginalWrite { timestamp: Timestamp(timestamp), origin };
    let original = option::of((any::<u64>(), incarnation()).prop_map(of));
    (prop_oneof![Just(0), any::<u8>()], any::<bool>(), option::of(incarnation()), original)
        .prop_map(|(config_version, is_resolution, owner, original)| WriteMeta {
            config_version,
            is_resolution,
            owner,
            original,
        })
}

pub fn entry() -> impl Strategy<Value = Entry> {
    let value = option::of(bytes().prop_map(Arc::from));
    let expires = option::of(number().prop_map(Millis));
    (dot(), number().prop_map(Timestamp), meta(), expires, value).prop_map(
        |(dot, timestamp, meta, expires, value)| Entry { dot, timestamp, meta, expires, value },
    )
}

pub fn dump_request() -> impl Strategy<Value = DumpRequest> {
    (number(), number(), number()).prop_map(|(table, call, cursor)| DumpRequest {
        table: TableId(table),
        call,
        cursor,
    })
}

pub fn dump_part() -> impl Strategy<Value = DumpPart> {
    let record = (bytes(), bytes(), option::of(number().prop_map(Millis))).prop_map(
        |(key, value, expires)| DumpRecord { key: key.into(), value: value.into(), expires },
    );
    let page = (number(), vec(record, 0..5)).prop_map(|(next, records)| DumpPage { next, records });
    (number(), number(), option::of(page)).prop_map(|(table, call, page)| DumpPart {
        table: TableId(table),
        call,
        page,
    })
}

/// Keys of records. Many belong to the same few collections, or almost look as if they did.
fn record_key() -> impl Strategy<Value = Vec<u8>> {
    let key = || select(vec![vec![], vec![b'h'], vec![7; 254], vec![7; 255], vec![7; 3_000]]);
    let part = (0u8..3, key(), any::<bool>(), bytes()).prop_map(|(role, key, is_long, name)| {
        let length = match u8::try_from(key.len()) {
            Ok(short) if !is_long => vec![short],
            _ => [&[0xff][..], &(key.len() as u32).to_be_bytes()].concat(),
        };
        [&b"\xffT\xff"[..], &[role], &length, &key, &name].concat()
    });
    let reserved = bytes().prop_map(|rest| [&b"\xffT\xff"[..], &rest].concat());
    prop_oneof![4 => part, 1 => key(), 1 => reserved, 1 => bytes()]
}

fn op() -> impl Strategy<Value = Op> {
    let request = option::of(remembered());
    let own = (0u64..40).prop_map(|seq| Dot { origin: SENDER, seq });
    let replaces = vec(prop_oneof![dot(), own], 0..5);
    (record_key(), entry(), replaces, vec(dot(), 0..3), request).prop_map(
        |(key, entry, replaces, after, request)| Op { key, entry, replaces, after, request },
    )
}

fn vector() -> impl Strategy<Value = VersionVector> {
    vec((incarnation(), seq()), 0..8).prop_map(|pairs| pairs.into_iter().collect())
}

/// Sparse sets, sets that fill a container, and sets over several parts of the treemap.
pub fn dot_set() -> impl Strategy<Value = DotSet> {
    let sparse = vec(number(), 0..50).prop_map(|numbers| numbers.into_iter().collect());
    let dense = (number(), 0u64..20_000, any::<bool>()).prop_map(|(start, length, as_runs)| {
        let mut set = DotSet::new();
        set.insert_range(start..start.saturating_add(length));
        set.extend([start ^ 1 << 15, start ^ 1 << 35]);
        if as_runs {
            set.optimize();
        }
        set
    });
    prop_oneof![3 => sparse, 1 => dense]
}

fn chunk() -> impl Strategy<Value = Chunk> {
    let key =
        (bytes(), vec(dot(), 0..4), vec(entry(), 0..4), proptest::option::of(vec(dot(), 0..4)));
    let key = key.prop_map(|(key, others, entries, rest_of_key)| ChunkKey {
        key: Box::from(key),
        others,
        entries,
        rest_of_key,
    });
    let page = (bytes(), any::<u16>(), any::<bool>(), bytes()).prop_map(
        |(key, records, is_entire_key, bytes)| tombolo_core::ChunkPage {
            key: key.into(),
            records,
            is_entire_key,
            bytes: bytes.into(),
        },
    );
    let lists = (vec(key, 1..6), vec(page, 0..3), vec(remembered(), 0..3));
    let parts = (vector(), vector(), dots(), dots(), lists);
    parts.prop_map(
        |(seen_since, high_water_mark, reclaimed, pending_removals, (keys, pages, requests))| {
            Chunk {
                seen_since,
                high_water_mark,
                reclaimed,
                pending_removals,
                keys,
                pages,
                requests,
            }
        },
    )
}

/// The content of a frame of ops, and that frame with its length.
#[derive(Clone, Debug)]
pub struct SentOps {
    pub table: TableId,
    pub is_relayed: bool,
    /// The records of each commit, and true if it is to be atomic. Their origin is [`SENDER`].
    pub commits: Vec<(Vec<Op>, bool)>,
    pub bytes: Vec<u8>,
}

pub fn sent_ops() -> impl Strategy<Value = SentOps> {
    let commits = vec((vec(op(), 1..5), any::<bool>()), 1..4);
    let first = prop_oneof![0u64..40, seq().prop_map(|seq| seq / 2)];
    let parts = (number(), first, commits, any::<bool>(), any::<bool>());
    parts.prop_map(|(table, mut seq, mut commits, is_relayed, has_usual_timestamps)| {
        let table = TableId(table);
        let mut encoder =
            if is_relayed { OpsEncoder::relaying(table) } else { OpsEncoder::new(table) };
        for (records, is_atomic) in &mut commits {
            for record in records {
                record.entry.dot = Dot { origin: SENDER, seq };
                if has_usual_timestamps {
                    record.entry.timestamp = Timestamp(seq);
                }
                encoder.add(&record.as_ref());
                seq += 1;
            }
            encoder.end_commit(*is_atomic);
        }
        SentOps { table, is_relayed, commits, bytes: encoder.finish()[PACKET_HEAD..].to_vec() }
    })
}

fn purpose() -> impl Strategy<Value = SyncPurpose> {
    let part = |(of, index): (u32, prop::sample::Index)| SyncPurpose::InitialSync {
        index: index.index(of as usize) as u32,
        of,
    };
    prop_oneof![
        Just(SyncPurpose::Merge),
        (prop_oneof![1u32..9, 1..=u32::MAX], any::<prop::sample::Index>()).prop_map(part),
        Just(SyncPurpose::Preview),
    ]
}

fn dots() -> impl Strategy<Value = Dots> {
    btree_map(incarnation(), dot_set(), 0..4)
}

fn sync_request() -> impl Strategy<Value = SyncRequest> {
    let checksums = btree_map(incarnation(), any::<u64>(), 0..4);
    let named_parts = vec(any::<u8>(), 0..9);
    let rest = (named_parts, vec(any::<u64>(), DIGEST_PARTS));
    let rest = option::of(
        rest.prop_map(|(named_parts, checksums)| OriginDigest { named_parts, checksums }),
    );
    (vector(), rest, dots(), checksums, dots(), purpose()).prop_map(
        |(seen, rest, live_beyond, checksums, reclaimed, purpose)| SyncRequest {
            seen,
            rest,
            live_beyond,
            checksums,
            reclaimed,
            purpose,
        },
    )
}

/// The beginning of a response. Unlike in a version vector, an origin may have the number 0.
fn begin() -> impl Strategy<Value = SyncBegin> {
    let seen = btree_map(incarnation(), prop_oneof![Just(0), seq()], 0..8);
    (seen, number().prop_map(Timestamp), any::<u64>(), number()).prop_map(
        |(seen, clock, fingerprint, lacking)| SyncBegin { seen, clock, fingerprint, lacking },
    )
}

fn sync_body() -> impl Strategy<Value = SyncBody> {
    let live = (incarnation(), dot_set()).prop_map(|(origin, live)| LiveSet { origin, live });
    let done =
        (vec(live, 0..4), vec(dot(), 0..8), dots()).prop_map(|(live, removed, reclaimed)| {
            let mut pending_removals = Dots::new();
            for dot in removed {
                pending_removals.entry(dot.origin).or_default().insert(dot.seq);
            }
            SyncBody::End(SyncEnd { live, pending_removals, reclaimed, ..SyncEnd::default() })
        });
    prop_oneof![
        sync_request().prop_map(SyncBody::Request),
        vec(any::<u8>(), 0..9).prop_map(|parts| SyncBody::NeedOrigins { parts }),
        begin().prop_map(SyncBody::Begin),
        chunk().prop_map(SyncBody::Chunk),
        done,
        Just(SyncBody::Offer),
        Just(SyncBody::Cancel),
        any::<u64>().prop_map(|missing| SyncBody::OutOfMemory { missing }),
    ]
}

fn node_id() -> impl Strategy<Value = NodeId> {
    (r"\PC{0,20}", 0..=LATEST_START).prop_map(|(name, started)| NodeId { name, started })
}

fn node() -> impl Strategy<Value = NodeInfo> {
    let links = vec(incarnation(), 0..6);
    (node_id(), r"\PC{0,30}", any::<(bool, u32)>(), links, number()).prop_map(
        |(id, address, (left, forgotten), linked_to, links_version)| NodeInfo {
            id,
            address,
            left,
            forgotten,
            linked_to,
            links_version,
        },
    )
}

pub fn nodes() -> impl Strategy<Value = Vec<NodeInfo>> {
    vec(node(), 0..5)
}

/// Valid words of a policy, up to the longest.
fn word() -> impl Strategy<Value = String> {
    prop_oneof!["[a-z0-9/:._é€-]{1,40}", "[a-z/]{200}"]
}

/// Every policy that there is, with any arguments that it takes.
pub fn policy() -> impl Strategy<Value = Policy> {
    let known: Vec<Policy> = (0..=u8::MAX).filter_map(Policy::numbered).collect();
    let arguments = (word(), option::of(word()))
        .prop_map(|(first, per)| Arguments { first: Some(first), per: Some(per) });
    (select(known), arguments).prop_map(|(policy, arguments)| policy.with(arguments))
}

fn table_config() -> impl Strategy<Value = TableConfig> {
    let kind = prop_oneof![Just(Kind::Set), Just(Kind::OrderedSet), Just(Kind::Bag)];
    let owner_down = prop_oneof![Just(OwnerDown::Keep), Just(OwnerDown::Hide)];
    let merge = prop_oneof![Just(Merge::Auto), Just(Merge::Manual)];
    let ttl = option::of(number().prop_map(|ttl| ttl.max(1)));
    let consistency = prop_oneof![Just(Consistency::Eventual), Just(Consistency::Ordered)];
    let counts = (consistency, option::of(1..=u64::MAX));
    let evict = prop_oneof![
        Just(Evict::NoEviction),
        Just(Evict::AllKeysLru),
        Just(Evict::AllKeysLfu),
        Just(Evict::AllKeysRandom),
        Just(Evict::VolatileLru),
        Just(Evict::VolatileLfu),
        Just(Evict::VolatileRandom),
        Just(Evict::VolatileTtl),
    ];
    let encoding = prop_oneof![Just(Encoding::Bytes), Just(Encoding::Typed)];
    let parts = (kind, policy(), owner_down, merge, ttl, counts, evict, encoding);
    parts.prop_map(|(kind, policy, owner_down, merge, ttl, counts, evict, encoding)| {
        let (consistency, max_memory) = counts;
        TableConfig {
            kind,
            policy,
            owner_down,
            merge,
            ttl: ttl.map(std::time::Duration::from_millis),
            consistency,
            max_memory,
            evict,
            encoding,
        }
    })
}

fn config_versions() -> impl Strategy<Value = ConfigHistory> {
    let past = any::<(u64, bool, bool)>().prop_map(|(config, last_writer_wins, is_zonal)| {
        PastConfig { config, last_writer_wins, is_zonal }
    });
    let long = vec(past.clone(), 250..=ConfigHistory::MAX_ALTERATIONS);
    let past = prop_oneof![9 => vec(past, 0..4), 1 => long];
    (past, any::<bool>())
        .prop_map(|(past, settled)| ConfigHistory::from_past(past, settled).unwrap())
}

pub fn message() -> impl Strategy<Value = Message> {
    let table = || number().prop_map(TableId);
    let report = (table(), incarnation(), vector(), any::<u64>());
    // The suffix of the name is the table's generation.
    let table_name = "\\PC{1,30}(\u{2}[1-9])?";
    prop_oneof![
        2 => (table_name, table_config(), config_versions()).prop_map(|(name, config, versions)| {
            Message::TableConfig { name, config, history: versions }
        }),
        1 => (table(), seq()).prop_map(|(table, seq)| Message::Attach { table, seq }),
        1 => (table(), seq()).prop_map(|(table, seq)| Message::Ack { table, seq }),
        4 => (table(), number(), sync_body()).prop_map(|(table, session, body)| Message::Sync {
            table,
            session,
            body,
        }),
        1 => report.prop_map(|(table, about, seen, fingerprint)| Message::Report {
            table,
            about,
            seen,
            fingerprint,
        }),
        1 => (table(), any::<u32>(), r"\PC{0,30}", any::<bool>()).prop_map(
            |(table, nodes, lowest, must_block)| {
                Message::MergeBlocked { table, nodes, lowest, must_block }
            }
        ),
        2 => (table(), atomic_message()).prop_map(|(table, body)| Message::Atomic { table, body }),
        1 => prop_oneof![
            Just(JoinState::Searching),
            Just(JoinState::Joining),
            Just(JoinState::Joined),
        ]
        .prop_map(Message::Join),
        1 => vec((r"\PC{1,20}", any::<u32>()), 0..4).prop_map(|tables| {
            let dropped = |(name, generations)| Dropped { name, generations };
            Message::Dropped(tables.into_iter().map(dropped).collect())
        }),
        1 => table().prop_map(|table| Message::Withdrawn { table }),
        1 => nodes().prop_map(Message::Membership),
    ]
}

fn names() -> impl Strategy<Value = Vec<String>> {
    vec(r"\PC{0,20}", 0..=MAX_ACCEPTED)
}

fn hello() -> impl Strategy<Value = Hello> {
    let connection = prop::sample::select(&ConnectionKind::ALL[..]);
    let numbers = (any::<u64>(), any::<[u8; 32]>(), any::<bool>(), any::<u64>());
    (names(), node_id(), r"\PC{0,20}", connection, numbers).prop_map(
        |(clusters, id, address, connection, (link, key, encrypts, clock))| Hello {
            protocol: PROTOCOL,
            speaks: PROTOCOL..=PROTOCOL + 1,
            extensions: address.clone().into_bytes(),
            clusters,
            id,
            address,
            connection,
            link,
            key,
            encrypts,
            clock: Millis(clock),
        },
    )
}

fn welcome() -> impl Strategy<Value = Welcome> {
    let numbers = (any::<[u8; 32]>(), any::<[u8; 16]>(), any::<bool>(), any::<u64>());
    (names(), node_id(), r"\PC{0,20}", numbers).prop_map(
        |(clusters, id, address, (public, tag, encrypts, clock))| Welcome {
            protocol: PROTOCOL,
            speaks: PROTOCOL..=PROTOCOL + 1,
            extensions: address.clone().into_bytes(),
            clusters,
            id,
            address,
            key: [&public[..], &tag].concat().try_into().expect("48 bytes"),
            encrypts,
            clock: Millis(clock),
        },
    )
}

fn refusal() -> impl Strategy<Value = Refusal> {
    let taken = (r"\PC{0,20}", any::<u64>(), r"\PC{0,20}", any::<u64>());
    prop_oneof![
        Just(Refusal::NotTombolo),
        any::<(u16, u16)>().prop_map(|(ours, theirs)| Refusal::Protocol { ours, theirs }),
        (names(), names()).prop_map(|(ours, theirs)| Refusal::Cluster { ours, theirs }),
        Just(Refusal::Secret),
        Just(Refusal::Certificate),
        taken.prop_map(|(name, started, address, last_seen_millis_ago)| Refusal::NameTaken {
            name,
            started,
            address,
            last_seen_millis_ago,
        }),
        (r"\PC{0,20}", any::<u64>()).prop_map(|(name, by)| Refusal::Superseded { name, by }),
        any::<(u64, bool, u64)>().prop_map(|(millis, ahead, max)| Refusal::ClockDrift {
            millis,
            ahead,
            max,
        }),
        Just(Refusal::OneSelf),
        Just(Refusal::Cut),
        Just(Refusal::Banned),
        Just(Refusal::AlreadyLinked),
        Just(Refusal::Damaged),
        any::<(u64, u64)>().prop_map(|(length, limit)| Refusal::TooLarge { length, limit }),
        r"\PC{0,60}".prop_map(|what| Refusal::Garbled { what }),
    ]
}

pub fn handshake() -> impl Strategy<Value = Handshake> {
    prop_oneof![
        hello().prop_map(Handshake::Hello),
        welcome().prop_map(Handshake::Welcome),
        vec(any::<[u8; 32]>(), 0..=MAX_ACCEPTED).prop_map(|proofs| Handshake::Prove { proofs }),
        nodes().prop_map(|nodes| Handshake::Accepted { nodes }),
        nodes().prop_map(|nodes| Handshake::Confirm { nodes }),
        refusal().prop_map(Handshake::Refuse),
        bytes().prop_map(|records| Handshake::Sealed { records }),
    ]
}
