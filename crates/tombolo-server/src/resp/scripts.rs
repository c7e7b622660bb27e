//! Finds, stores and kills Lua scripts.
//!
//! `EVALSHA` may arrive at any node, and its script may run on the leader. So scripts are records
//! of an internal table, under their SHA1 ([`ScriptStore`]). Only scripts that compile are stored.
//! Those of `SCRIPT LOAD` stay until `SCRIPT FLUSH`. Those of `EVAL` form a cache with a TTL and a
//! size limit of its own.
//!
//! A command is forwarded to the leader in a *call*, which should not carry the script each time.
//! So the first attempt, the *short run*, sends only a *reference*: the SHA1, and for a library
//! also its name and version ([`StoredScript`]). If the leader lacks the text, the command is
//! restarted as a *long run*, which has a thread of its own, and whose call carries the text
//! itself.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::SystemTime;

use tombolo_data::Allowance;
use tombolo_node::{Ack, Node, RawTable, Receipt, Subscriber, Value, cluster_time};
use tombolo_redis::ScriptSource;
use tombolo_redis::lua::{self, ScriptLimits};
use tombolo_redis::protocol::{Args, Failure};
use tombolo_redis::spec::{self, CommandResult, Route, ScriptKind, Spec};

use super::failure;
use super::internal_tables::{check_synced, internal_table, script_memory_limit};
use super::libraries::{self, LoadedLibrary};
use super::server::ServerState;
use super::session::Session;
use crate::timeouts::{EVAL_CACHE_TTL, SCRIPT_SITE_ACK_TIMEOUT, SCRIPT_TABLE_RETRY_INTERVAL};

/// Table of the scripts. Its keys are SHA1s in hexadecimal digits, and its values the texts.
const SCRIPTS: &str = "tombolo:scripts";
/// Maximum number of loaded scripts.
const MAX_LOADED: usize = 10_000;
/// Maximum number of cached `EVAL` scripts. Redis keeps 500.
const MAX_CACHED: usize = 1_000;
/// Memory of a stored script beside its text, in bytes.
const SCRIPT_OVERHEAD: usize = 128;
/// `EVAL` caches no more scripts once the table of scripts has this many tombstones. Tombstones
/// pile up while a node is down.
const MAX_TOMBSTONES: usize = 4 * MAX_CACHED;

/// Number of entries in [`RECENT_NAMES`], each thread's cache of the SHA1s of `EVAL` scripts.
const RECENT_SLOTS: usize = 127;

const KILL_TOPIC: &[u8] = b"\0tombolo:kill";

/// Bytes of kill messages that may be queued for a script. An overflow counts as a kill too.
const MAX_UNREAD_KILL_BYTES: usize = 4_096;

/// Length of a SHA1 in hexadecimal digits.
const SHA1_DIGITS: usize = 40;

/// The script or library that an `EVALSHA` or `FCALL` names.
pub(crate) struct StoredScript {
    name: Vec<u8>,
    text: Text,
    /// A short identifier that is sent to the leader instead of the text. It consists of the marker
    /// byte [`ScriptSource::REFERENCE`], the SHA1 of the text, and for a library its version and
    /// name.
    reference: Vec<u8>,
    only_reads: bool,
}

impl StoredScript {
    /// Finds the script or library that a command names. Returns `None` if it names none, or an
    /// unknown one.
    pub(crate) fn named_by(
        server: &ServerState,
        spec: &Spec,
        args: Args<'_>,
    ) -> Option<StoredScript> {
        let (text, only_reads) = match spec.run {
            spec::Run::Script(ScriptKind::Sha1) => {
                let text = ScriptStore(server.node()).find(args.at(1))?;
                let only_reads = lua::only_reads(&text);
                (Text::Script(text), only_reads)
            }
            spec::Run::Script(ScriptKind::Function) => {
                let (library, only_reads) = server.libraries().with_function(args.at(1))?;
                (Text::Library(library), only_reads)
            }
            _ => return None,
        };
        let reference = match &text {
            Text::Script(_) => [&[ScriptSource::REFERENCE], args.at(1)].concat(),
            Text::Library(loaded) => {
                let LoadedLibrary { library, sha1, version, .. } = &**loaded;
                let version = version.to_be_bytes();
                [&[ScriptSource::REFERENCE], sha1.as_bytes(), &version, library.name.as_bytes()]
                    .concat()
            }
        };
        Some(StoredScript { name: args.at(1).to_vec(), text, reference, only_reads })
    }

    /// Returns the script as it is sent to the leader in the first attempt (a short run): with only
    /// its reference, by which the leader looks up its own copy of the text.
    pub(crate) fn reference(&self) -> ScriptSource<'_> {
        ScriptSource { text: &self.reference, ..self.source() }
    }

    /// Returns the script with its entire text, as it is sent for a long run. That works even if
    /// the leader has not received the script yet.
    pub(crate) fn source(&self) -> ScriptSource<'_> {
        let text: &[u8] = match &self.text {
            Text::Script(text) => text,
            Text::Library(library) => &library.source,
        };
        let is_library = matches!(self.text, Text::Library(_));
        ScriptSource { name: &self.name, text, is_library, only_reads: self.only_reads }
    }
}

enum Text {
    Script(Value),
    Library(Arc<LoadedLibrary>),
}

/// Fails with `LOADING` for an `FCALL` whose library may not have reached this node yet. `EVALSHA`
/// needs no such check, because clients send a missing script again.
#[inline]
pub(crate) fn check_function_synced(
    server: &ServerState,
    spec: &Spec,
    args: Args<'_>,
) -> CommandResult {
    if !matches!(spec.run, spec::Run::Script(ScriptKind::Function)) {
        return Ok(());
    }
    let synced = server.libraries().check_synced();
    synced.or_else(|loading| server.libraries().with_function(args.at(1)).map(drop).ok_or(loading))
}

/// Returns the text of the script or library that a `StoredScript::reference` identifies, if `node`
/// has that text. Takes no lock.
pub(crate) fn text_of(node: &Node, reference: &[u8]) -> Option<Vec<u8>> {
    match reference.get(1..)?.split_at_checked(SHA1_DIGITS)? {
        (sha1, []) => ScriptStore(node).find(sha1).map(|text| text.to_vec()),
        (sha1, library) => {
            let loaded = libraries::read(node, library.get(size_of::<u64>()..)?);
            loaded.filter(|it| it.sha1.as_bytes() == sha1).map(|it| it.source)
        }
    }
}

/// Returns true if a data command may write. `stored` is the script or library that it names.
pub(crate) fn writes(spec: &Spec, args: Args<'_>, stored: Option<&StoredScript>) -> bool {
    !matches!(spec.route(args), Route::Read) && !stored.is_some_and(|stored| stored.only_reads)
}

/// Returns true for a script that skips the fast first attempt, and starts as a long run. Only that
/// path stores the text of a new `EVAL` script, and watches a script's keys for a client with
/// `CLIENT TRACKING`.
#[inline]
pub(crate) fn is_long_script(session: &Session, spec: &Spec, args: Args<'_>) -> bool {
    let spec::Run::Script(kind) = spec.run else { return false };
    session.tracking().is_some()
        || kind == ScriptKind::Text && !ScriptStore(session.server().node()).is_fresh(args.at(1))
}

// Storing scripts.

thread_local! {
    /// The SHA1s of recent `EVAL` scripts, each at the [slot](slot_of) of its text, to avoid
    /// hashing the text again. An entry is only a guess, which is confirmed by comparing the stored
    /// text.
    static RECENT_NAMES: RefCell<[[u8; SHA1_DIGITS]; RECENT_SLOTS]> =
        const { RefCell::new([[0; SHA1_DIGITS]; RECENT_SLOTS]) };
}

/// Returns the index in [`RECENT_NAMES`] for a script. The index is computed from the script's
/// length and its middle byte, which is far cheaper than a hash.
fn slot_of(text: &[u8]) -> usize {
    let middle = text.get(text.len() / 2).copied().unwrap_or(0);
    (text.len() + 31 * usize::from(middle)) % RECENT_SLOTS
}

/// Reads the internal table of scripts on one node.
pub(crate) struct ScriptStore<'n>(pub(crate) &'n Node);

impl ScriptStore<'_> {
    /// Number of scripts that the nodes keep.
    pub(crate) fn count(&self) -> usize {
        self.0.raw_table(SCRIPTS).map_or(0, |scripts| scripts.len())
    }

    pub(crate) fn find(&self, sha1: &[u8]) -> Option<Value> {
        let mut sha1: [u8; SHA1_DIGITS] = sha1.try_into().ok()?;
        sha1.make_ascii_lowercase();
        self.0.raw_table(SCRIPTS)?.get(&sha1)
    }

    /// Returns true if a script is stored, and has no TTL or more than half of its TTL left. `EVAL`
    /// then need not store it again. Renewing the TTL on every call would cost more than most
    /// scripts.
    fn is_fresh(&self, text: &[u8]) -> bool {
        let is_far_from_expiry = |expires| expires > cluster_time() + EVAL_CACHE_TTL / 2;
        self.find_text(text).is_some_and(|it| it.expires().is_none_or(is_far_from_expiry))
    }

    /// Finds the script with this `text`, usually without computing its SHA1.
    fn find_text(&self, text: &[u8]) -> Option<Value> {
        RECENT_NAMES.with_borrow_mut(|names| {
            let guess = &mut names[slot_of(text)];
            self.find(guess).filter(|stored| **stored == *text).or_else(|| {
                guess.copy_from_slice(lua::sha1_of(text).as_bytes());
                self.find(guess)
            })
        })
    }

    /// Deletes all scripts, on all nodes. Returns the write, if there were any.
    pub(crate) fn flush(&self) -> Result<Option<(RawTable, Receipt)>, Failure> {
        check_synced(self.0, SCRIPTS)?;
        let Some(table) = self.0.raw_table(SCRIPTS) else { return Ok(None) };
        let mut names = Vec::new();
        table.for_each(|sha1, _| names.push(sha1.to_vec()));
        let batch = names.iter().fold(table.batch(), |batch, sha1| batch.remove(sha1));
        let receipt = batch.write().map_err(failure::of_write)?;
        Ok(receipt.map(|receipt| (table, receipt)))
    }
}

/// Executes `SCRIPT LOAD`: stores a script on all nodes until `SCRIPT FLUSH`.
pub(crate) async fn load(session: &mut Session, text: &[u8]) -> CommandResult {
    let max_bytes = script_memory_limit(session.server().node());
    let is_full = || {
        Failure::Other(format!(
            "OOM the cluster stores at most {MAX_LOADED} loaded scripts with {max_bytes} bytes in \
             total; pass values as arguments instead of generating scripts, and remove the loaded \
             scripts with SCRIPT FLUSH"
        ))
    };
    if text.len() + SCRIPT_OVERHEAD > max_bytes {
        return Err(is_full());
    }
    let table = table(session.server().node()).await?;
    compile(session, &table, text).await?;
    let sha1 = lua::sha1_of(text);
    let mut count = 1;
    let mut bytes = text.len() + SCRIPT_OVERHEAD;
    table.for_each(|name, record| {
        if record.expires.is_none() && name != sha1.as_bytes() {
            count += 1;
            bytes += record.value.len() + SCRIPT_OVERHEAD;
        }
    });
    if count > MAX_LOADED || bytes > max_bytes {
        return Err(is_full());
    }
    let receipt = table.insert(sha1.as_bytes(), text, None).map_err(failure::of_write)?;
    let node = session.server().node();
    let Some(site) = node.site_nodes().filter(|_| session.table().config().is_zonal()) else {
        session.writes_mut().record_write(&table, receipt);
        return Ok(());
    };
    // With zonal tables, wait only for the nodes of this site, and only briefly. If another node
    // lacks the script, its clients get `NOSCRIPT` and load the script again.
    let neighbours = table.info().other_nodes.into_iter().filter(|name| site.contains(name));
    let _ = table
        .acknowledged(receipt, Ack::Count(1 + neighbours.count()), SCRIPT_SITE_ACK_TIMEOUT)
        .await;
    session.writes_mut().record_settled_write(&table, Some(receipt));
    Ok(())
}

/// Creates the table of scripts in advance, as soon as the cluster has zonal tables and several
/// sites. Creating a table waits for all sites, and a client's first script should not have to wait
/// that long.
pub(crate) async fn prepare_for_sites(node: &Node) {
    while node.site_nodes().is_none() || !node.has_joined() || table(node).await.is_err() {
        tokio::time::sleep(SCRIPT_TABLE_RETRY_INTERVAL).await;
    }
}

/// Caches the script of an `EVAL`, so that the client can use `EVALSHA` next time. The oldest
/// cached scripts are evicted if necessary. Caching may fail silently: the client then gets
/// `NOSCRIPT`, and sends the text again.
///
/// # Errors
///
/// If the script does not compile.
pub(crate) async fn cache_script(session: &mut Session, text: &[u8]) -> CommandResult {
    let node = session.server().node();
    let max_bytes = script_memory_limit(node);
    if text.len() + SCRIPT_OVERHEAD > max_bytes || ScriptStore(node).is_fresh(text) {
        return Ok(());
    }
    let Ok(table) = table(node).await else { return Ok(()) };
    compile(session, &table, text).await?;
    // Check again: another client may have loaded the script meanwhile, and it must not get a TTL
    // then.
    if table.tombstones() >= MAX_TOMBSTONES || ScriptStore(session.server().node()).is_fresh(text) {
        return Ok(());
    }
    let mut cached: Vec<(SystemTime, Vec<u8>, usize)> = Vec::new();
    table.for_each(|name, record| {
        cached.extend(
            record.expires.map(|at| (at, name.to_vec(), record.value.len() + SCRIPT_OVERHEAD)),
        );
    });
    cached.sort_unstable_by(|one, other| other.cmp(one));
    let mut bytes = text.len() + SCRIPT_OVERHEAD;
    let mut batch = table.batch();
    for (newer, (_, name, size)) in cached.iter().enumerate() {
        bytes += size;
        if newer + 1 >= MAX_CACHED || bytes > max_bytes {
            batch = batch.remove(name);
        }
    }
    let _ = batch
        .insert(lua::sha1_of(text).as_bytes(), text, Some(cluster_time() + EVAL_CACHE_TTL))
        .write();
    Ok(())
}

async fn table(node: &Node) -> Result<RawTable, Failure> {
    let table = internal_table(node, SCRIPTS).await?;
    // Accept writes even at `maxmemory`: the table has its own limits, and a script may be what
    // frees memory.
    table.accept_writes_when_full();
    Ok(table)
}

/// Checks that a script compiles, under the same limits as a running script.
async fn compile(session: &mut Session, table: &RawTable, text: &[u8]) -> CommandResult {
    session.charge_memory(text.len())?;
    let server = Arc::clone(session.server());
    let table = table.clone();
    let text = text.to_vec();
    let compile = move || {
        let kill = KillSignal::default();
        let is_killed = || kill.poll_killed(server.node());
        table.read_long(|at| {
            let meter = at.meter().inspect(|meter| meter.begin(Allowance::LONG)).cloned();
            lua::check(&text, &ScriptLimits::new(meter, Some(server.script_time()), &is_killed))
        })
    };
    session.run_blocking(compile).await?.ok_or(Failure::Loading)?.map_err(Failure::Other)
}

// Killing scripts.

/// Executes `SCRIPT KILL`: publishes on a private topic to which long scripts on all linked nodes
/// listen. Returns false if none is listening.
pub(crate) fn kill_scripts(node: &Node) -> bool {
    node.publish(KILL_TOPIC, b"").is_ok_and(|scripts| scripts > 0)
}

/// Tells a running script whether `SCRIPT KILL` was sent. It subscribes only when it is first
/// polled, and most scripts end before that.
#[derive(Default)]
pub(crate) struct KillSignal {
    subscriber: RefCell<Option<Subscriber>>,
    was_killed: Cell<bool>,
}

impl KillSignal {
    /// Returns true if SCRIPT KILL was sent since the first call.
    pub(crate) fn poll_killed(&self, node: &Node) -> bool {
        let mut subscriber = self.subscriber.borrow_mut();
        let subscriber = subscriber.get_or_insert_with(|| node.subscriber(MAX_UNREAD_KILL_BYTES));
        // If the node has no memory for the subscription, the next call tries again.
        let _ = subscriber.subscribe(KILL_TOPIC);
        self.was_killed
            .set(self.was_killed() || subscriber.try_next().is_some() || subscriber.is_cut_off());
        self.was_killed()
    }

    /// Returns the latest result of [`KillSignal::poll_killed`].
    pub(crate) fn was_killed(&self) -> bool {
        self.was_killed.get()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resp::internal_tables::internal_table;

    #[tokio::test]
    async fn references_name_their_texts() {
        let any_port = "127.0.0.1:0".parse().unwrap();
        let node = Node::builder().name("n1").listen(any_port).start().await.unwrap();
        let text = b"return 1";
        let sha1 = lua::sha1_of(text);
        let scripts = internal_table(&node, "tombolo:scripts").await.unwrap();
        scripts.insert(sha1.as_bytes(), text, None).unwrap();
        let reference = [&[ScriptSource::REFERENCE], sha1.as_bytes()].concat();
        assert_eq!(text_of(&node, &reference).unwrap(), text);

        let functions = internal_table(&node, libraries::LIBRARIES).await.unwrap();
        functions.insert(b"lib", b"*1\r\n$8\r\nreturn 1\r\n", None).unwrap();
        let of_library = [&reference[..], &7_u64.to_be_bytes(), b"lib"].concat();
        assert_eq!(text_of(&node, &of_library).unwrap(), text);
    }
}
