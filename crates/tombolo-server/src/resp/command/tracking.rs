//! Commands for the caches of clients: CLIENT TRACKING, CACHING, GETREDIR and TRACKINGINFO.

use std::{convert::Infallible, mem::take, sync::Arc};

use tombolo::{Receipt, raw::RawTable};

use crate::resp::acl::key_positions;

use super::{
    super::{
        changes::{Broadcast, Followed},
        failure::Failure,
        number::parse_i64,
        parser::Args,
        registry::Cache,
        reply::Reply,
        session::Session,
        shared::Shared,
    },
    CommandResult, Flow, Slow,
    call::{Commands, Watched},
    lookup,
    spec::{READ, SCRIPTING, Spec, WRITE},
};

/// Maximum number of prefixes per client. Every changed key is compared with all of them.
const PREFIXES: usize = 1024;

/// Server-side state of a connection that has CLIENT TRACKING on.
pub(crate) struct Tracking {
    shared: Arc<Shared>,
    client: u64,
    options: Options,
    /// Choice of CLIENT CACHING for the next command or transaction.
    caching: Option<bool>,
    /// Choice of CLIENT CACHING for the current command or transaction.
    current: Option<bool>,
    /// The selected table.
    followed: Arc<Followed>,
    /// Keys of the running script, with their versions before it ran. The flag is true if the key
    /// must be tracked afterwards.
    script_keys: Vec<(Watched, bool)>,
}

/// Options of CLIENT TRACKING ON.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Options {
    redirect: Option<u64>,
    broadcast: bool,
    prefixes: Vec<Vec<u8>>,
    opt_in: bool,
    opt_out: bool,
    skips_own: bool,
}

impl Drop for Tracking {
    fn drop(&mut self) {
        self.shared.changes.caches.leave(self.client);
    }
}

impl Tracking {
    /// Follows the table that the connection has selected.
    pub(crate) fn follow(&mut self, table: &RawTable) {
        self.followed = self.shared.follow(table);
    }

    /// True if the client caches what the current command reads.
    fn caches(&self) -> bool {
        // With OPTIN, only reads after CLIENT CACHING YES are tracked. Otherwise reads are tracked
        // by default.
        !self.options.broadcast && self.current.unwrap_or(!self.options.opt_in)
    }

    /// Notes the keys that a command reads, unless the client does not cache them.
    fn reads(&self, spec: &Spec, args: Args<'_>) {
        // A script may read the keys that it names.
        if (spec.has(READ) || spec.by_caller.is_some()) && self.caches() {
            let Followed { table, readers, .. } = &*self.followed;
            for at in key_positions(spec, args) {
                readers.note(&self.shared, self.client, table, args.at(at));
            }
        }
    }

    /// Notes the keys that the commands of a transaction read in the selected table.
    pub(super) fn transaction_reads(&self, commands: &Commands) {
        let Ok(()) = commands.for_each::<Infallible>(|args| {
            if let Ok(Some((_, spec))) = lookup::resolve(args) {
                self.reads(spec, args);
            }
            Ok(())
        });
    }

    /// Records the keys that a script declares. Only its end reveals whether it reads or writes
    /// them.
    fn script_begins(&mut self, spec: &Spec, args: Args<'_>) {
        let Followed { table, readers, .. } = &*self.followed;
        let note = |at| {
            let key = args.at(at);
            // With NOLOOP, stop tracking the key for now, or the script's own write would
            // invalidate it.
            let has_read = self.options.skips_own && readers.forget(self.client, key);
            (Watched::new(table, key), has_read)
        };
        self.script_keys = key_positions(spec, args).map(note).collect();
    }

    /// Records a command that the script ran. As in Redis, any read counts for all keys that the
    /// script declares.
    pub(super) fn script_ran(&mut self, spec: &Spec) {
        if spec.has(READ) && self.caches() {
            self.script_keys.iter_mut().for_each(|(_, has_read)| *has_read = true);
        }
    }

    /// Tracks the keys that the script has read, and invalidates those that changed meanwhile.
    /// `own` is the client's latest write.
    pub(super) fn script_ended(&mut self, own: Option<Receipt>) {
        let Followed { table, readers, .. } = &*self.followed;
        for (before, _) in take(&mut self.script_keys).iter().filter(|(_, has_read)| *has_read) {
            let key = &before.key;
            // Track the key before comparing versions, so that no change is missed in between.
            readers.note(&self.shared, self.client, table, key);
            if Watched::new(table, key) == *before {
                continue;
            }
            if self.options.skips_own && own.is_some() && table.last_write(key) == own {
                readers.forget(self.client, key);
            } else {
                readers.tell_missed(&self.shared, self.client, key);
            }
        }
    }
}

/// Runs a command of a connection whose client has a cache.
pub(super) fn run(
    session: &mut Session,
    spec: &Spec,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let Some(tracking) = &mut session.tracking else { return (spec.run)(session, args, reply) };
    // CLIENT CACHING chooses for one command, or for all between MULTI and EXEC.
    if spec.name != "multi" && !spec.name.starts_with("client|") {
        tracking.current = tracking.caching.take();
    }
    if spec.group == SCRIPTING {
        let flow = (spec.run)(session, args, reply)?;
        if let (Flow::Slow(Slow::Eval(_)), Some(tracking)) = (&flow, &mut session.tracking) {
            tracking.script_begins(spec, args);
        }
        return Ok(flow);
    }
    tracking.reads(spec, args);
    if !spec.has(WRITE) || !tracking.options.skips_own {
        return (spec.run)(session, args, reply);
    }
    let followed = Arc::clone(&tracking.followed);
    // The lock is held until the version that this write leaves is noted. Otherwise the client
    // could be told of its own write.
    let mut known = followed.readers.hold();
    let result = (spec.run)(session, args, reply);
    let client = session.client.id;
    spec.keys_of(args).for_each(|key| known.wrote(client, &followed.table, key));
    result
}

impl Options {
    /// Parses the words after ON.
    fn parse(args: Args<'_>) -> Result<Options, Failure> {
        let mut options = Options::default();
        let mut words = args.from(3);
        while let Some(word) = words.next() {
            match word.to_ascii_lowercase().as_slice() {
                b"redirect" => {
                    let id = words.next().ok_or(Failure::Syntax)?;
                    let id = parse_i64(id).ok_or(Failure::NotInteger)?;
                    options.redirect = Some(id as u64);
                }
                b"prefix" => options.prefixes.push(words.next().ok_or(Failure::Syntax)?.to_vec()),
                b"bcast" => options.broadcast = true,
                b"optin" => options.opt_in = true,
                b"optout" => options.opt_out = true,
                b"noloop" => options.skips_own = true,
                _ => return Err(Failure::Syntax),
            }
        }
        options.check()?;
        Ok(options)
    }

    fn check(&self) -> Result<(), Failure> {
        self.check_count()?;
        let refusal = if !self.prefixes.is_empty() && !self.broadcast {
            "ERR PREFIX option requires BCAST mode to be enabled"
        } else if self.opt_in && self.opt_out {
            "ERR You can't specify both OPTIN mode and OPTOUT mode"
        } else if self.broadcast && (self.opt_in || self.opt_out) {
            "ERR OPTIN and OPTOUT are not compatible with BCAST"
        } else {
            // Compare each prefix only with the later ones, so that each pair is checked once.
            let mut given = self.prefixes.iter().enumerate();
            return given.try_for_each(|(index, prefix)| {
                check_overlap(prefix, "another provided", &self.prefixes[index + 1..])
            });
        };
        Err(Failure::other(refusal))
    }

    fn check_count(&self) -> Result<(), Failure> {
        let fits = self.prefixes.len() <= PREFIXES;
        let refusal = || Failure::Other(format!("ERR a client can track {PREFIXES} prefixes"));
        if fits { Ok(()) } else { Err(refusal()) }
    }

    /// Adds the prefixes of earlier calls. Prefixes of one client must not overlap.
    fn join(&mut self, old: &Options) -> Result<(), Failure> {
        // A client can add prefixes, but must switch tracking off to change its mode.
        if self.broadcast != old.broadcast {
            return Err(switched("BCAST mode on/off"));
        }
        if self.opt_in && old.opt_out || self.opt_out && old.opt_in {
            return Err(switched("OPTIN/OPTOUT mode"));
        }
        let mut given = self.prefixes.iter();
        given.try_for_each(|prefix| check_overlap(prefix, "an existing", &old.prefixes))?;
        self.prefixes.extend(old.prefixes.iter().cloned());
        self.check_count()
    }
}

fn switched(what: &str) -> Failure {
    Failure::Other(format!(
        "ERR You can't switch {what} before disabling tracking for this client, and then \
         re-enabling it with a different mode."
    ))
}

/// Refuses a prefix that begins with one of `others`, or with which one of `others` begins.
fn check_overlap(prefix: &[u8], which: &str, others: &[Vec<u8>]) -> Result<(), Failure> {
    let overlaps = |other: &&Vec<u8>| prefix.starts_with(other) || other.starts_with(prefix);
    let Some(other) = others.iter().find(overlaps) else { return Ok(()) };
    let [prefix, other] = [prefix, other].map(String::from_utf8_lossy);
    Err(Failure::Other(format!(
        "ERR Prefix '{prefix}' overlaps with {which} prefix '{other}'. Prefixes for a single \
         client must not overlap."
    )))
}

pub(crate) fn tracking(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    if args.at(2).eq_ignore_ascii_case(b"off") {
        session.tracking = None;
        session.client.details().cache = None;
        reply.ok();
        return Ok(Flow::Next);
    }
    if !args.at(2).eq_ignore_ascii_case(b"on") {
        return Err(Failure::Syntax);
    }
    let mut options = Options::parse(args)?;
    let asks_for_all = options.broadcast && options.prefixes.is_empty();
    if options.redirect.is_some_and(|id| session.shared.registry.find(id).is_none()) {
        return Err(Failure::other("ERR The client ID you want redirect to does not exist"));
    }
    if let Some(old) = &session.tracking {
        // A client may call this several times, each time for more prefixes.
        options.join(&old.options)?;
    }
    if asks_for_all && !options.prefixes.iter().any(Vec::is_empty) {
        // The empty prefix matches every key.
        options.prefixes.push(Vec::new());
    }
    session.client.details().cache =
        Some(Cache { redirect: options.redirect, is_broadcast: options.broadcast });
    enable(session, options);
    reply.ok();
    Ok(Flow::Next)
}

fn enable(session: &mut Session, options: Options) {
    let shared = Arc::clone(&session.shared);
    let caches = &shared.changes.caches;
    let client = session.client.id;
    // Count the client first. Otherwise the table's task could see no interested client and stop.
    caches.enter();
    // Drop the old tracking state first, because dropping it removes the client's prefixes.
    session.tracking = None;
    if options.broadcast {
        let prefixes = options.prefixes.clone();
        caches.broadcast(client, Broadcast { prefixes, skips_own: options.skips_own });
    }
    let followed = shared.follow(&session.table);
    session.tracking = Some(Box::new(Tracking {
        shared,
        client,
        options,
        caching: None,
        current: None,
        followed,
        script_keys: Vec::new(),
    }));
}

pub(crate) fn caching(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let tracking = session.tracking.as_mut();
    let Some(tracking) = tracking.filter(|it| it.options.opt_in || it.options.opt_out) else {
        return Err(Failure::other(
            "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN \
             or OPTOUT mode enabled",
        ));
    };
    let chosen = match args.at(2).to_ascii_lowercase().as_slice() {
        b"yes" => true,
        b"no" => false,
        _ => return Err(Failure::Syntax),
    };
    // CLIENT CACHING can only ask for the opposite of the mode's default.
    if chosen != tracking.options.opt_in {
        let (word, mode) = if chosen { ("YES", "OPTIN") } else { ("NO", "OPTOUT") };
        return Err(Failure::Other(format!(
            "ERR CLIENT CACHING {word} is only valid when tracking is enabled in {mode} mode."
        )));
    }
    tracking.caching = Some(chosen);
    reply.ok();
    Ok(Flow::Next)
}

/// Returns the redirect target for GETREDIR and TRACKINGINFO: a client id, 0 for none, or -1 if
/// tracking is off.
fn redirect(session: &Session) -> i64 {
    match &session.tracking {
        None => -1,
        Some(tracking) => tracking.options.redirect.map_or(0, |id| id as i64),
    }
}

pub(crate) fn getredir(session: &mut Session, _: Args<'_>, reply: &mut Reply) -> CommandResult {
    reply.integer(redirect(session));
    Ok(Flow::Next)
}

pub(crate) fn info(session: &mut Session, _: Args<'_>, reply: &mut Reply) -> CommandResult {
    let mut flags = Vec::new();
    let mut prefixes: &[Vec<u8>] = &[];
    match &session.tracking {
        None => flags.push("off"),
        Some(tracking) => {
            let Tracking { options, caching, .. } = &**tracking;
            let lost = |id| session.shared.registry.find(id).is_none();
            // Clients may depend on the order of the flags, which is that of Redis.
            flags.push("on");
            let all = [
                (options.broadcast, "bcast"),
                (options.opt_in, "optin"),
                (*caching == Some(true), "caching-yes"),
                (options.opt_out, "optout"),
                (*caching == Some(false), "caching-no"),
                (options.skips_own, "noloop"),
                (options.redirect.is_some_and(lost), "broken_redirect"),
            ];
            flags.extend(all.iter().filter(|(is_set, _)| *is_set).map(|(_, name)| *name));
            prefixes = &options.prefixes;
        }
    }
    reply.map(3);
    reply.text("flags");
    reply.set(flags.len());
    flags.iter().for_each(|flag| reply.text(flag));
    reply.text("redirect");
    reply.integer(redirect(session));
    reply.text("prefixes");
    reply.array(prefixes.len());
    prefixes.iter().for_each(|prefix| reply.bulk(prefix));
    Ok(Flow::Next)
}
