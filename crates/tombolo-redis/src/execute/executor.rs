//! Execution of one command, which may be a script that executes others.

use std::collections::BTreeMap;

use tombolo_data::{Halt, Meter, Transaction, TransactionError};

use super::{
    events::{Before, notification},
    header::{Header, Source},
    host::Host,
    manners::{Announces, Ticket, Yields},
    notes::{Called, Mark, Message, Notes, Refusal},
    waiters::{Ahead, Waiters},
};
use crate::{
    acl::{Denied, Request, User},
    commands::{check_publish, parse_database, pong, supply},
    lua::{self, Ask, Script, Text},
    protocol::{Args, Failure, Reply, parse_i64},
    spec::{Done, Executed, Group, READ, REMOVES, Run, ScriptKind, Spec, WRITE},
};

/// Maximum number of refusals that one execution notes.
const REFUSALS: usize = 16;
/// Number of bytes of a command that count as one more command for MONITOR.
const SHOWN_BYTES: usize = 4096;

/// Number of keys of one command that are fetched from memory together.
const PREFETCHED: usize = 256;

/// Units of work for each word of a command.
const WORD: u64 = 8;

/// Number of items for which a command earns work, beside its words.
const COMMAND: usize = 4;

/// Returns the error of a command whose meter has halted.
#[cold]
fn failure_of(halt: Halt, meter: &Meter) -> Failure {
    match halt {
        Halt::Denied => Failure::OverBudget,
        Halt::Work if meter.is_proportional() => Failure::TooMuchWork,
        Halt::Work => Failure::Long,
    }
}

#[inline(never)]
fn prefetch_keys(transaction: &Transaction<'_>, spec: &Spec, args: Args<'_>) {
    transaction.prefetch(spec.keys_of(args).take(PREFETCHED));
}

/// The name of a wait queue for which a key has an element, with true if the key has more elements
/// than the queue has waiters.
type OwedLine = (Vec<u8>, bool);

/// Executes the commands of one client: those of a batch, or those of a call.
pub struct Executor<'e> {
    host: &'e Host<'e>,
    pub(super) header: &'e Header<'e>,
    pub(super) notes: Notes,
    /// The state of the notes when the running script began.
    script_began: Mark,
    /// The limits of the scripts, from the first one on.
    limits: Option<Box<lua::Limits<'e>>>,
    /// The client's user; `None` if nothing has to be checked.
    user: Option<Box<User>>,
    /// Number of the database that the running script has selected.
    selected: Option<u8>,
    /// True once a command of the present transaction has accessed the table.
    has_begun: bool,
    /// The ticket of the first command, until that has run.
    ticket: Option<Ticket>,
    /// The keys with waiters that the present EXEC or script has met, as they were at that moment.
    owed: BTreeMap<Vec<u8>, Vec<OwedLine>>,
    /// True while the commands are those of an EXEC.
    pub(super) is_exec: bool,
    /// True while the commands are those of a script.
    is_script: bool,
    /// Number of further commands that may be noted for MONITOR.
    shown: usize,
    /// Total size of the messages and the read keys that are noted for scripts, in bytes.
    noted: usize,
    /// True once a command has changed more than `has_begun` and the numbers of hits and misses.
    has_rare_state: bool,
}

impl<'e> Executor<'e> {
    /// Creates an executor for commands that all run under the conditions of `header`.
    #[inline]
    pub fn new(host: &'e Host<'e>, header: &'e Header<'e>) -> Executor<'e> {
        let Header { rights, selected, shown, .. } = *header;
        let user = (!rights.is_empty()).then(|| Box::new(User::parse(rights, host.commands)));
        Executor {
            host,
            header,
            notes: Notes::default(),
            script_began: Mark::default(),
            limits: None,
            user,
            selected,
            has_begun: false,
            ticket: header.manners.ticket,
            owed: BTreeMap::new(),
            is_exec: false,
            is_script: false,
            shown,
            noted: 0,
            has_rare_state: false,
        }
    }

    /// Executes one command as the only one of its transaction. The caller has checked the number
    /// of its arguments, and its ACL permissions. Nothing of an earlier command or attempt carries
    /// over, so take the [notes](Executor::notes) before the next call.
    ///
    /// # Errors
    ///
    /// If the command fails, or its reply exceeds the limit. `reply` is unchanged then, but the
    /// transaction may contain writes, so the caller must not commit it. After
    /// [`Failure::Elsewhere`], execute the script again in that database, and after
    /// [`Failure::Long`] with another allowance.
    #[inline(always)]
    pub fn execute(
        &mut self,
        transaction: &mut Transaction<'_>,
        spec: &Spec,
        args: Args<'_>,
        reply: &mut Reply,
    ) -> Result<Executed, Failure> {
        if self.has_rare_state {
            self.reset();
        }
        self.has_begun = false;
        self.notes.hits = 0;
        self.notes.misses = 0;
        let start = reply.begin(self.header.max_reply);
        self.run_without_rollback(transaction, spec, args, reply).inspect_err(|_| {
            reply.truncate(start);
            self.notes.messages.clear();
        })
    }

    /// Returns false if the [notes](Executor::notes) contain only numbers of hits and misses.
    #[inline]
    pub fn has_rare_state(&self) -> bool {
        self.has_rare_state
    }

    /// Returns what the latest command has left to the client's node.
    #[inline]
    pub fn notes(&mut self) -> &mut Notes {
        &mut self.notes
    }

    #[cold]
    fn reset(&mut self) {
        *self = Executor::new(self.host, self.header);
    }

    /// Begins the next command of a pipeline, or the next EXEC.
    pub(super) fn begin_step(&mut self) {
        self.has_begun = false;
        self.owed.clear();
    }

    /// Finds the row of a command of a call, and checks that the command may run.
    pub(super) fn admit(&mut self, args: Args<'_>) -> Result<&'e Spec, Failure> {
        // The client's node has checked the command, but may run a version with more commands.
        let spec = self
            .host
            .commands
            .resolve(args)?
            .ok_or_else(|| Failure::other("ERR unknown command"))?;
        if !spec.takes(args.len()) {
            return Err(Failure::Arity(spec.name));
        }
        // The rights may have changed since the command was queued. A script's are checked inside.
        if self.is_exec
            && !matches!(spec.run, Run::Script(_))
            && let Err(denied) = self.check(spec, args)
        {
            self.note_refusal(denied, spec, args, false);
            return Err(Failure::Other(format!(
                "NOPERM ACLs rules changed between the moment the transaction was accumulated and \
                 the EXEC call. This command is no longer allowed for the following reason: {}",
                denied.text_in_exec()
            )));
        }
        Ok(spec)
    }

    /// Executes one of several commands of a transaction. A command that fails leaves no write, no
    /// reply and no message.
    pub(super) fn run(
        &mut self,
        transaction: &mut Transaction<'_>,
        spec: &Spec,
        args: Args<'_>,
        reply: &mut Reply,
    ) -> Result<Executed, Failure> {
        let start = reply.begin(self.header.max_reply);
        let messages = self.notes.messages.len();
        // Only a long transaction has an overseer.
        let borrows = transaction.meter().and_then(Meter::overseer).is_some()
            && self.begin_removal(transaction, spec, args);
        let done = transaction.attempt(|at| self.run_without_rollback(at, spec, args, reply));
        if borrows && let Some(overseer) = transaction.meter().and_then(Meter::overseer) {
            // Only the reply of a lone command stays borrowed until it is sent. A script frees the
            // whole buffer of a reply, which may have twice its size.
            let copies = if self.is_script { 2 } else { usize::from(self.is_exec) };
            overseer.end_removal(copies * (reply.len() - start));
        }
        if done.is_err() {
            reply.truncate(start);
            self.notes.messages.truncate(messages);
        }
        done
    }

    /// Executes a command whose reply has [begun](Reply::begin). After an error, the caller must
    /// undo its writes, its reply and its messages.
    #[inline(always)]
    fn run_without_rollback(
        &mut self,
        transaction: &mut Transaction<'_>,
        spec: &Spec,
        args: Args<'_>,
        reply: &mut Reply,
    ) -> Result<Executed, Failure> {
        transaction.show_sets();
        let may_run = transaction.meter().is_none_or(|meter| {
            let size = args.size();
            meter.earn(COMMAND + args.len(), size);
            meter.take(WORD * args.len() as u64, size)
        });
        let called = match may_run {
            false => Err(TransactionError::Halted.into()),
            true if self.has_manners(spec) => {
                self.call_with_manners(transaction, spec, args, reply)
            }
            true => self.call(transaction, spec, args, reply),
        };
        // After a halt the command has read too little, whatever it makes of that.
        if let Some(meter) = transaction.meter()
            && let Some(halt) = meter.halt()
        {
            return Err(failure_of(halt, meter));
        }
        let executed = called?;
        // The command must fail, or the client would lose the elements that it has removed.
        match reply.has_overflowed() {
            true => Err(Failure::ReplyTooLarge(self.header.max_reply)),
            false => Ok(executed),
        }
    }

    /// Lets a command that only removes data borrow memory. Returns false for any other command.
    #[cold]
    fn begin_removal(&self, transaction: &Transaction<'_>, spec: &Spec, args: Args<'_>) -> bool {
        let borrows = self.host.commands.checked_as(spec, args).0.has(REMOVES)
            && (self.is_exec || self.is_script || transaction.is_strict() || !spec.has_portions());
        if borrows && let Some(overseer) = transaction.meter().and_then(Meter::overseer) {
            overseer.begin_removal();
        }
        borrows
    }

    /// Returns true if a command has more to do than to run.
    #[inline]
    fn has_manners(&self, spec: &Spec) -> bool {
        spec.has(WRITE)
            && (self.header.manners.announces != Announces::Effects
                || self.ticket.is_some()
                || self.host.waiters.is_some_and(Waiters::has_any))
    }

    /// Runs a write in its turn, and announces it.
    #[inline(never)]
    fn call_with_manners(
        &mut self,
        at: &mut Transaction<'_>,
        spec: &Spec,
        args: Args<'_>,
        reply: &mut Reply,
    ) -> Result<Executed, Failure> {
        let ticket = self.ticket.take();
        self.has_rare_state |= ticket.is_some();
        let manners = self.header.manners;
        if manners.announces != Announces::Effects {
            at.begin_announcing();
        }
        // The commands of a script pass here one by one.
        if let Run::Script(_) = spec.run {
            return self.call(at, spec, args, reply);
        }
        let before = at.is_announcing().then(|| Before::of(at, spec.keys_of(args)));
        let executed = match self.has_turn(at, spec, args, ticket)? {
            true => self.call(at, spec, args, reply),
            false => Ok(Executed::Nothing),
        };
        before.filter(|_| executed.is_ok()).into_iter().for_each(|it| it.complete(at, &manners));
        let Some((waiters, ticket)) = self.host.waiters.zip(ticket) else { return executed };
        match (&executed, spec.wait(args)) {
            (Ok(Executed::Nothing), Ok(Some(wait))) => {
                let keys = wait.keys.map(|at| args.at(at).to_vec()).collect();
                let line = wait.line.unwrap_or_default().to_vec();
                let table = self.header.manners.table;
                self.notes.rank = Some(waiters.join(table, ticket, keys, line, at.now()));
            }
            _ => waiters.leave(ticket.id),
        }
        executed
    }

    /// Returns true if a write may run, and false if it has to wait in line with its ticket.
    ///
    /// A command does not join a line that has an element for everybody. Otherwise the line would
    /// never end, and would serve one client after the other however long the queue is.
    fn has_turn(
        &mut self,
        at: &mut Transaction<'_>,
        spec: &Spec,
        args: Args<'_>,
        ticket: Option<Ticket>,
    ) -> Result<bool, Failure> {
        let yields = self.header.manners.yields;
        let table = self.header.manners.table;
        let waiters = self.host.waiters.filter(|it| yields != Yields::ToNobody && it.has_any());
        let Some(waiters) = waiters else { return Ok(true) };
        let line = spec.line(args);
        // These may replace or end the whole key.
        let takes_all = matches!(spec.group, Group::Generic | Group::String);
        // An EXEC or a script may take what it has added itself.
        let looks = yields == Yields::ToAll
            && (takes_all || line.is_some() || self.is_exec || self.is_script);
        // A push takes nothing from waiting clients, so only a move of its key can hold it up.
        if !looks && !waiters.has_moves() {
            return Ok(true);
        }
        for key in spec.keys_of(args) {
            let ahead: Ahead =
                waiters.ahead((table, key), ticket, at.now()).ok_or(Failure::Behind)?;
            if !looks || ahead.is_empty() {
                continue;
            }
            let find_owed = || -> Vec<OwedLine> {
                let with_supply = ahead.into_iter().filter_map(|(name, waiting)| {
                    let supply = supply(at, key, &name, waiting + 1);
                    (supply > 0).then_some((name, supply > waiting))
                });
                with_supply.collect()
            };
            let owed = match self.is_exec || self.is_script {
                true => self.owed.entry(key.to_vec()).or_insert_with(find_owed),
                false => &mut find_owed(),
            };
            // A command that names no group takes the entries of all groups.
            let takes =
                |name: &[u8]| takes_all || line.is_some_and(|it| it.is_empty() || it == name);
            if let Some((line, is_ample)) = owed.iter().find(|(name, _)| takes(name)) {
                waiters.await_first((table, key), line, at.now());
                let may_join = ticket.is_some_and(|it| it.rank.is_some() || !is_ample);
                return if may_join { Ok(false) } else { Err(Failure::Behind) };
            }
        }
        Ok(true)
    }

    #[inline(always)]
    fn call(
        &mut self,
        transaction: &mut Transaction<'_>,
        spec: &Spec,
        args: Args<'_>,
        reply: &mut Reply,
    ) -> Result<Executed, Failure> {
        match spec.run {
            Run::Data(run) => {
                self.has_begun |= spec.has(READ | WRITE);
                if spec.keys.1 < 0 && args.len() > 3 {
                    prefetch_keys(transaction, spec, args);
                }
                let before = transaction.hits_and_misses();
                run(transaction, args, reply)?;
                self.note_lookups(transaction, spec, args, before);
            }
            Run::OfUser(run) => {
                self.has_begun = true;
                run(transaction, self.header.manners.client_user(), args, reply)?;
            }
            Run::Pop(pop) => {
                // As in Redis, a bad timeout is an error even if there is an element.
                (pop.waits)(args)?;
                self.has_begun = true;
                let before = transaction.hits_and_misses();
                let executed = (pop.run)(transaction, args, reply)?;
                self.note_lookups(transaction, spec, args, before);
                return Ok(executed);
            }
            _ => self.call_other(transaction, spec, args, reply)?,
        }
        Ok(Executed::Replied)
    }

    /// Runs a script, or a command that is not on data.
    #[inline(never)]
    fn call_other(
        &mut self,
        transaction: &mut Transaction<'_>,
        spec: &Spec,
        args: Args<'_>,
        reply: &mut Reply,
    ) -> Done {
        self.has_rare_state = true;
        match spec.run {
            Run::Script(kind) => self.script(transaction, kind, spec, args, reply)?,
            Run::Help => self.host.commands.help(spec, reply),
            Run::Ping => pong(args, reply)?,
            Run::Select => {
                self.selected = Some(parse_database(args.at(1))?);
                reply.ok();
            }
            Run::Publish { is_shard } => self.publish(is_shard, args, reply)?,
            Run::Server(_) => spec.in_script.ok_or(Failure::NotInside(spec.name))?(args, reply)?,
            Run::Data(_) | Run::OfUser(_) | Run::Pop(_) => unreachable!("`call` runs these"),
        }
        Ok(())
    }

    /// Notes the hits and misses of a reading command, which began with the counts `before`.
    #[inline]
    fn note_lookups(
        &mut self,
        transaction: &mut Transaction<'_>,
        spec: &Spec,
        args: Args<'_>,
        before: (u64, u64),
    ) {
        if spec.has(READ) && spec.has_keys() {
            let after = transaction.hits_and_misses();
            self.notes.hits += after.0 - before.0;
            self.notes.misses += after.1 - before.1;
            if after.1 > before.1 && self.header.manners.announces == Announces::Commands {
                self.note_misses(transaction, spec, args);
            }
        }
    }

    /// Notes the event `keymiss` for each missing key. A read has no writes that could carry it.
    #[cold]
    fn note_misses(&mut self, transaction: &mut Transaction<'_>, spec: &Spec, args: Args<'_>) {
        let manners = self.header.manners;
        let Some(database) = self.selected.filter(|_| manners.wants(b'm')) else { return };
        for key in spec.keys_of(args).filter(|key| !transaction.exists(key)) {
            let forms = [b'K', b'E'].into_iter().filter(|form| manners.wants(*form));
            for (channel, payload) in forms.map(|it| notification(it, database, "keymiss", key)) {
                self.note_message(Message { is_shard: false, channel, payload: payload.into() });
            }
        }
    }

    fn note_message(&mut self, message: Message) {
        self.has_rare_state = true;
        self.noted += size_of::<Message>() + message.channel.len() + message.payload.len();
        self.notes.messages.push(message);
    }

    /// Notes a message. It is sent after the commit, so the reply counts no receivers.
    fn publish(&mut self, is_shard: bool, args: Args<'_>, reply: &mut Reply) -> Done {
        check_publish(args.at(1))?;
        // Messages travel to the client's node with the replies, and have the same limit.
        if self.noted > self.header.max_reply {
            return Err(Failure::ReplyTooLarge(self.header.max_reply));
        }
        let message = Message { is_shard, channel: args.at(1).into(), payload: args.at(2).into() };
        self.note_message(message);
        reply.integer(0);
        Ok(())
    }

    fn check(&self, spec: &Spec, args: Args<'_>) -> Result<(), Denied> {
        let Some(user) = &self.user else { return Ok(()) };
        let (spec, args) = self.host.commands.checked_as(spec, args);
        // The rights were already narrowed to the transaction's table, so no table name is needed.
        user.check(&Request { spec, args, table: "", database: &|_| String::new() })
    }

    fn note_refusal(&mut self, denied: Denied, spec: &Spec, args: Args<'_>, is_of_script: bool) {
        if self.notes.refused.len() < REFUSALS {
            let (spec, args) = self.host.commands.checked_as(spec, args);
            let reason = denied.reason().to_owned();
            let object = denied.object(spec, args).to_vec();
            self.notes.refused.push(Refusal { reason, object, is_of_script });
        }
    }

    fn script(
        &mut self,
        transaction: &mut Transaction<'_>,
        kind: ScriptKind,
        spec: &Spec,
        args: Args<'_>,
        reply: &mut Reply,
    ) -> Done {
        let (script, only_reads) =
            parse_script(self.host, self.header, kind, spec, args, transaction.random())?;
        transaction.charge(self.header.sources.len() as u64, script.text.source.len())?;
        let limits = self.limits.take().unwrap_or_else(|| {
            let meter = transaction.meter().cloned();
            Box::new(lua::Limits::new(meter, self.header.time_limit, self.host.is_killed))
        });
        let start = reply.len();
        let began = self.notes.mark();
        self.script_began = began;
        self.is_script = true;
        let done = limits.with_growing_memory(|| {
            reply.truncate(start);
            self.notes.rewind(began);
            transaction.attempt(|at| self.run_script(at, &script, only_reads, &limits, reply))
        });
        self.is_script = false;
        self.limits = Some(limits);
        done
    }

    fn run_script(
        &mut self,
        transaction: &mut Transaction<'_>,
        script: &Script<'_>,
        only_reads: bool,
        limits: &lua::Limits<'_>,
        reply: &mut Reply,
    ) -> Done {
        // The SELECT of an earlier script has no effect.
        self.selected = self.header.selected;
        // A script can catch the errors of its commands, but not those that end its call.
        let mut fatal = None;
        let mut execute = |ask, args: Args<'_>, reply: &mut Reply| {
            let before = transaction.written();
            let (hits, _) = transaction.hits_and_misses();
            // The time limit bounds the work of a long script.
            transaction.renew_allowance();
            let done = match ask {
                Ask::Permission => self.tell_permission(args, reply),
                Ask::Run => self.run_for_script(transaction, args, only_reads, reply),
            };
            let written = transaction.written().saturating_sub(before);
            limits.note_command(
                args.get(1).filter(|_| transaction.hits_and_misses().0 > hits),
                written,
            );
            let Err(failure) = done else { return };
            reply.error(&failure.to_string());
            if failure.ends_call() {
                fatal = Some(failure);
                limits.halt();
            }
        };
        let ended = lua::run(script, limits, &mut execute, reply);
        fatal.map_or(ended, Err)
    }

    /// Answers `redis.acl_check_cmd`.
    fn tell_permission(&self, args: Args<'_>, reply: &mut Reply) -> Done {
        let Ok(Some(spec)) = self.host.commands.resolve(args) else {
            return Err(Failure::other("ERR Invalid command passed to redis.acl_check_cmd()"));
        };
        if !spec.takes(args.len()) {
            return Err(Failure::other("ERR Wrong number of args for redis.acl_check_cmd()"));
        }
        reply.integer(self.check(spec, args).is_ok().into());
        Ok(())
    }

    /// Executes a command that a script calls.
    fn run_for_script(
        &mut self,
        transaction: &mut Transaction<'_>,
        args: Args<'_>,
        only_reads: bool,
        reply: &mut Reply,
    ) -> Done {
        let spec = self.admit_from_script(args, only_reads).map_err(Failure::Other)?;
        self.notes.count_call(spec.name, self.script_began);
        if self.shown > 0 {
            let words: Vec<Vec<u8>> = args.from(0).map(<[u8]>::to_vec).collect();
            let size: usize = words.iter().map(Vec::len).sum();
            self.shown = self.shown.saturating_sub(1 + size / SHOWN_BYTES);
            self.notes.called.push(Called { database: self.selected, words });
        }
        if spec.has(READ | WRITE) && self.selected != self.header.here {
            // A script can be restarted in another database only before the first access to this
            // one.
            let elsewhere = self.selected.filter(|_| !self.has_begun);
            return Err(elsewhere.map_or(Failure::OneDatabase, Failure::Elsewhere));
        }
        if self.header.notes_reads && spec.has(READ) {
            self.notes.read.extend(spec.keys_of(args).map(<[u8]>::to_vec));
            self.noted +=
                spec.keys_of(args).map(|key| size_of::<Vec<u8>>() + key.len()).sum::<usize>();
            if self.noted > self.header.max_reply {
                return Err(Failure::ReplyTooLarge(self.header.max_reply));
            }
        }
        // No other client can add an element during a script, so a command does not wait.
        if self.run(transaction, spec, args, reply)? == Executed::Nothing
            && let Run::Pop(pop) = &spec.run
        {
            (pop.nothing)(reply);
        }
        Ok(())
    }

    /// Finds the row of a command that a script calls. The refusals are in the words of Redis.
    fn admit_from_script(&mut self, args: Args<'_>, only_reads: bool) -> Result<&'e Spec, String> {
        let Ok(Some(spec)) = self.host.commands.resolve(args) else {
            return Err("ERR Unknown Redis command called from script".to_owned());
        };
        if !spec.takes(args.len()) {
            return Err("ERR Wrong number of args calling Redis command from script".to_owned());
        }
        if !spec.is_for_scripts() {
            return Err("ERR This Redis command is not allowed from script".to_owned());
        }
        if let Err(denied) = self.check(spec, args) {
            self.note_refusal(denied, spec, args, true);
            return Err(denied.text_in_script(&self.header.user, spec));
        }
        if only_reads && spec.counts_as_write() {
            return Err("ERR Write commands are not allowed from read-only scripts.".to_owned());
        }
        Ok(spec)
    }
}

/// Returns the script that a command runs, and true if it may only read.
fn parse_script<'a>(
    host: &Host<'a>,
    header: &Header<'a>,
    kind: ScriptKind,
    spec: &Spec,
    args: Args<'a>,
    seed: u64,
) -> Result<(Script<'a>, bool), Failure> {
    let name = args.at(1);
    let is_library = kind == ScriptKind::Function;
    let (source, only_reads) =
        match (kind, header.sources.iter().find(|it| it.is_named(name, is_library))) {
            (ScriptKind::Text, _) => (name, lua::only_reads(name)),
            (_, Some(source)) => (source.text, source.only_reads),
            (ScriptKind::Sha1, None) => return Err(Failure::NoScript),
            (ScriptKind::Function, None) => return Err(Failure::other("ERR Function not found")),
        };
    let count = parse_i64(args.at(2)).ok_or_else(|| match is_library {
        true => Failure::other("ERR Bad number of keys provided"),
        false => Failure::NotInteger,
    })?;
    let count = usize::try_from(count)
        .map_err(|_| Failure::other("ERR Number of keys can't be negative"))?;
    if count > args.len() - 3 {
        return Err(Failure::other("ERR Number of keys can't be greater than number of args"));
    }
    if is_library && !only_reads && !spec.has(WRITE) {
        let text = "ERR Can not execute a script with write flag using *_ro command.";
        return Err(Failure::other(text));
    }
    let is_reference = kind != ScriptKind::Text && source.first() == Some(&Source::REFERENCE);
    let text = Text { source, text_of: is_reference.then_some(host.text_of), is_library };
    Ok((Script { text, args, keys: count, seed }, only_reads || !spec.has(WRITE)))
}
