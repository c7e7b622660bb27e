//! The scripts of the cluster, in a replicated table under their SHA1.
//!
//! Only what compiles is stored. Scripts of SCRIPT LOAD stay until SCRIPT FLUSH. Those of EVAL are
//! a cache with a room of its own, and have an expiry.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tombolo_data::Allowance;
use tombolo_node::{Ack, Node, RawTable, Receipt, Value, cluster_time};
use tombolo_redis::lua::{self, Limits};
use tombolo_redis::protocol::Failure;
use tombolo_redis::spec::Done;

use super::SHA1_DIGITS;
use crate::resp::failure;
use crate::resp::kill::Kill;
use crate::resp::own_tables::{check_filled, own_table, room};
use crate::resp::session::Session;

/// Table of the scripts. Its keys are SHA1s in hexadecimal digits, and its values the texts.
const SCRIPTS: &str = "tombolo:scripts";
/// Maximum number of loaded scripts.
const MOST_LOADED: usize = 10_000;
/// Maximum number of scripts of EVAL. Redis keeps 500.
const MOST_CACHED: usize = 1_000;
/// Time for which a script sent with EVAL is kept after its last use.
const KEPT: Duration = Duration::from_secs(24 * 3600);
/// Time for which a client of a zonal table waits until its site has a script.
const NEIGHBOURS: Duration = Duration::from_millis(500);
/// Memory of a stored script beside its text, in bytes.
const OVERHEAD: usize = 128;
/// Number of deleted scripts that a member has not confirmed, from which EVAL stores no more.
const MOST_TOMBSTONES: usize = 4 * MOST_CACHED;

/// Number of SHA1s that a thread remembers.
const RECENT_SLOTS: usize = 127;

thread_local! {
    /// The SHA1s of the texts that EVAL has brought recently, each at the [slot](slot_of) of its
    /// text. An entry is only a guess, which the comparison with the stored text confirms.
    static RECENT_NAMES: RefCell<[[u8; SHA1_DIGITS]; RECENT_SLOTS]> =
        const { RefCell::new([[0; SHA1_DIGITS]; RECENT_SLOTS]) };
}

/// Returns the index in [`RECENT_NAMES`] for a script. Its length tells most scripts apart.
fn slot_of(text: &[u8]) -> usize {
    let middle = text.get(text.len() / 2).copied().unwrap_or(0);
    (text.len() + 31 * usize::from(middle)) % RECENT_SLOTS
}

/// The scripts, as a node knows them.
pub(crate) struct Scripts<'n>(pub(crate) &'n Node);

impl Scripts<'_> {
    /// Number of scripts that the nodes keep.
    pub(crate) fn count(&self) -> usize {
        self.0.raw_table(SCRIPTS).map_or(0, |scripts| scripts.len())
    }

    pub(crate) fn find(&self, sha1: &[u8]) -> Option<Value> {
        let mut sha1: [u8; SHA1_DIGITS] = sha1.try_into().ok()?;
        sha1.make_ascii_lowercase();
        self.0.raw_table(SCRIPTS)?.get(&sha1)
    }

    /// True if a script is stored, and needs no renewal: a write per call would cost more than most
    /// scripts.
    pub(super) fn is_fresh(&self, text: &[u8]) -> bool {
        let is_far = |expires| expires > cluster_time() + KEPT / 2;
        self.find_text(text).is_some_and(|it| it.expires().is_none_or(is_far))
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

    /// Forgets all scripts, on all nodes. Returns the write, if there were any.
    pub(crate) fn flush(&self) -> Result<Option<(RawTable, Receipt)>, Failure> {
        check_filled(self.0, SCRIPTS)?;
        let Some(table) = self.0.raw_table(SCRIPTS) else { return Ok(None) };
        let mut names = Vec::new();
        table.for_each(|sha1, _| names.push(sha1.to_vec()));
        let batch = names.iter().fold(table.batch(), |batch, sha1| batch.remove(sha1));
        let receipt = batch.write().map_err(failure::of_write)?;
        Ok(receipt.map(|receipt| (table, receipt)))
    }
}

/// Keeps a script on all nodes until SCRIPT FLUSH.
pub(crate) async fn load(session: &mut Session, text: &[u8]) -> Done {
    let room = room(&session.shared.node);
    let is_full = || {
        Failure::Other(format!(
            "OOM the cluster stores at most {MOST_LOADED} loaded scripts with {room} bytes in \
             total; pass values as arguments instead of generating scripts, and remove the loaded \
             scripts with SCRIPT FLUSH"
        ))
    };
    if text.len() + OVERHEAD > room {
        return Err(is_full());
    }
    let table = table(&session.shared.node).await?;
    compile(session, &table, text).await?;
    let sha1 = lua::sha1_of(text);
    let mut count = 1;
    let mut bytes = text.len() + OVERHEAD;
    table.for_each(|name, record| {
        if record.expires.is_none() && name != sha1.as_bytes() {
            count += 1;
            bytes += record.value.len() + OVERHEAD;
        }
    });
    if count > MOST_LOADED || bytes > room {
        return Err(is_full());
    }
    let receipt = table.insert(sha1.as_bytes(), text, None).map_err(failure::of_write)?;
    let node = &session.shared.node;
    let Some(site) = node.site_members().filter(|_| session.table.declaration().is_zonal()) else {
        session.writes.wrote(&table, receipt);
        return Ok(());
    };
    // The nodes of this site answer first. If one does not, its clients load the script again.
    let neighbours = table.info().other_nodes.into_iter().filter(|name| site.contains(name));
    let _ = table.acknowledged(receipt, Ack::Count(1 + neighbours.count()), NEIGHBOURS).await;
    session.writes.settled(&table, Some(receipt));
    Ok(())
}

/// Creates the table of the scripts once the cluster has zonal tables and several sites. That waits
/// for all sites, which the first script must not.
pub(crate) async fn prepare_for_sites(node: &Node) {
    while node.site_members().is_none() || !node.has_joined() || table(node).await.is_err() {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Keeps a script that came with EVAL, so that the client can use EVALSHA the next time. If it is
/// not kept, EVALSHA is refused, and clients send the whole script again.
///
/// # Errors
///
/// If the script does not compile.
pub(crate) async fn note_use(session: &mut Session, text: &[u8]) -> Done {
    let node = &session.shared.node;
    let room = room(node);
    if text.len() + OVERHEAD > room || Scripts(node).is_fresh(text) {
        return Ok(());
    }
    let Ok(table) = table(node).await else { return Ok(()) };
    compile(session, &table, text).await?;
    // Another client may have loaded it meanwhile, and it must not get an expiry then.
    if table.tombstones() >= MOST_TOMBSTONES || Scripts(&session.shared.node).is_fresh(text) {
        return Ok(());
    }
    let mut cached: Vec<(SystemTime, Vec<u8>, usize)> = Vec::new();
    table.for_each(|name, record| {
        cached.extend(record.expires.map(|at| (at, name.to_vec(), record.value.len() + OVERHEAD)));
    });
    cached.sort_unstable_by(|one, other| other.cmp(one));
    let mut bytes = text.len() + OVERHEAD;
    let mut batch = table.batch();
    for (newer, (_, name, size)) in cached.iter().enumerate() {
        bytes += size;
        if newer + 1 >= MOST_CACHED || bytes > room {
            batch = batch.remove(name);
        }
    }
    let _ = batch.insert(lua::sha1_of(text).as_bytes(), text, Some(cluster_time() + KEPT)).write();
    Ok(())
}

async fn table(node: &Node) -> Result<RawTable, Failure> {
    let table = own_table(node, SCRIPTS).await?;
    // The table has its own limits, and a script may be what frees memory.
    table.accept_writes_when_full();
    Ok(table)
}

/// Compiles a script under the limits of one that runs.
async fn compile(session: &mut Session, table: &RawTable, text: &[u8]) -> Done {
    session.hold(text.len())?;
    let shared = Arc::clone(&session.shared);
    let table = table.clone();
    let text = text.to_vec();
    let compile = move || {
        let kill = Kill::default();
        let is_killed = || kill.has_come(&shared.node);
        table.look_long(|at| {
            let meter = at.meter().inspect(|meter| meter.begin(Allowance::LONG)).cloned();
            lua::check(&text, &Limits::new(meter, Some(shared.script_time()), &is_killed))
        })
    };
    session.on_a_thread(compile).await?.ok_or(Failure::Loading)?.map_err(Failure::Other)
}
