//! The row of a command: every fact about it, and the function that executes it.
//!
//! Dispatch, rights, routing, COMMAND and HELP are derived from the rows. No other code knows a
//! command by its name.

use std::ops::Range;
use std::time::Duration;

use tombolo_data::Transaction;

use crate::protocol::{Args, Command, Failure, Reply, parse_i64};

// MERGED: The row of a command, its builders, and the answers that follow from it.

/// Flag: the command reads the selected table.
pub const READ: u16 = 1;
/// Flag: the command may write to the selected table.
pub const WRITE: u16 = 1 << 1;
/// Flag: the command takes constant, short time, however large the table is.
pub const FAST: u16 = 1 << 2;
/// Flag: the command is available before authentication.
pub const NO_AUTH: u16 = 1 << 3;
/// Flag: the command administers the server rather than accessing data.
pub const ADMIN: u16 = 1 << 4;
/// Flag: the command must take effect only once in an island, so its route is [`Route::Leader`].
pub(crate) const LEADER: u16 = 1 << 6;
/// Flag: the command is available to a RESP2 client that has subscribed to channels.
pub const WHILE_SUBSCRIBED: u16 = 1 << 7;
/// Flag: the command is executed immediately even after MULTI, and is not queued.
pub const NOT_QUEUED: u16 = 1 << 8;
/// Flag: Redis treats the command as a write in pauses and read-only scripts, although it is none.
pub const MAY_REPLICATE: u16 = 1 << 9;
/// Flag: the command is served before the node knows the users of its cluster. Clients connect with
/// these commands, and operators see why the node waits.
pub const WHILE_JOINING: u16 = 1 << 10;
/// Flag: the command deletes every key of the selected table.
pub const FLUSHES: u16 = 1 << 11;
/// Flag: the command only removes data, so a node that is full must find the memory to run it.
pub const REMOVES: u16 = 1 << 12;
/// The command reads the time of the selected table, and none of its keys.
pub const READS_TIME: u16 = 1 << 13;
/// Flag: another command begins behind [`WRAPPER_ARG_COUNT`] words, and the rights are those to that one.
pub(crate) const WRAPS: u16 = 1 << 14;

/// Number of the words before the command inside TOMBOLO WITH.
pub(crate) const WRAPPER_ARG_COUNT: usize = 3;

/// Description and implementation of a command or subcommand.
#[derive(Clone, Copy)]
pub struct Spec {
    /// Name in lower case. For subcommands with the command in front, as in `client|list`.
    pub name: &'static str,
    /// Number of words, including the name. A negative number gives the minimum, as in Redis.
    pub arity: i64,
    /// The keys at fixed positions.
    pub keys: Keys,
    /// Group in Redis's manual.
    pub group: Group,
    /// Arguments in the notation of Redis's manual.
    pub usage: &'static str,
    /// One sentence for COMMAND DOCS and HELP.
    pub summary: &'static str,
    /// The function that executes the command.
    pub run: Run,
    /// Position in the command table.
    pub number: u16,
    /// Number of subcommands, which follow this row in the table.
    pub(crate) subcommands: u16,
    /// Categories besides those that follow from the flags. By default, that of the group.
    pub(crate) categories: Option<&'static [Category]>,
    flags: u16,
    /// Position of the word that says how many keys follow it.
    numkeys_index: Option<usize>,
    /// Returns the positions of keys that options name.
    find_keys: Option<fn(Args<'_>) -> Range<usize>>,
    /// Number of words from one of these keys to the next.
    key_step: fn(Args<'_>) -> usize,
    store: Option<StoreOptions>,
    channels: Option<Channels>,
    needs: KeyAccess,
    needs_on_all: Option<fn(Args<'_>) -> Option<Access>>,
    scope: Option<fn(Args<'_>) -> Scope>,
    route: Option<fn(Args<'_>) -> Route>,
    wait_queue: Option<fn(Args<'_>) -> &[u8]>,
    pub(crate) split_removal: Option<SplitRemovalFn>,
    /// Answers a script that calls this command of the server.
    pub(crate) in_script: Option<fn(Args<'_>, &mut Reply) -> CommandResult>,
}

/// The rights that a command needs on its first key, and on its other keys.
#[derive(Clone, Copy)]
enum KeyAccess {
    Always([Access; 2]),
    ByArguments(fn(Args<'_>) -> Access),
}

/// Makes a row. Its group is that of the list in which it stands.
pub(crate) const fn command(
    name: &'static str,
    arity: i64,
    flags: u16,
    keys: Keys,
    usage: &'static str,
    summary: &'static str,
    run: Run,
) -> Spec {
    let access = Access { reads: flags & READ != 0, writes: flags & WRITE != 0 };
    Spec {
        name,
        arity,
        keys,
        group: Group::Server,
        usage,
        summary,
        run,
        number: 0,
        subcommands: 0,
        categories: None,
        flags,
        numkeys_index: None,
        find_keys: None,
        key_step: |_| 1,
        store: None,
        channels: None,
        needs: KeyAccess::Always([access; 2]),
        needs_on_all: None,
        scope: None,
        route: None,
        wait_queue: None,
        split_removal: None,
        in_script: None,
    }
}

/// Builders of rows.
impl Spec {
    /// Makes the row of a command that the server executes itself.
    pub const fn server(
        name: &'static str,
        arity: i64,
        flags: u16,
        group: Group,
        usage: &'static str,
        summary: &'static str,
    ) -> Spec {
        Spec { group, ..command(name, arity, flags, NONE, usage, summary, Run::Server(0)) }
    }

    /// Makes the row of a command that only has subcommands. Their rows must follow it.
    pub const fn container(name: &'static str, group: Group, summary: &'static str) -> Spec {
        Spec { group, ..command(name, -2, 0, NONE, "", summary, Run::Help) }
    }

    /// Makes the row of a subcommand HELP.
    pub const fn help(name: &'static str, group: Group) -> Spec {
        Spec { group, ..command(name, 2, 0, NONE, "", "This text.", Run::Help) }
    }

    /// Sets the positions of the keys.
    pub const fn keys(self, keys: Keys) -> Spec {
        Spec { keys, ..self }
    }

    /// Says that the word at `position` is a number of keys, which follow it.
    pub(crate) const fn numkeys_at(self, position: usize) -> Spec {
        Spec { numkeys_index: Some(position), ..self }
    }

    /// Says that the positions of the keys follow from the options.
    pub(crate) const fn keys_found_by(self, find: fn(Args<'_>) -> Range<usize>) -> Spec {
        Spec { find_keys: Some(find), ..self }
    }

    /// Says that the command [wraps](WRAPS) another.
    pub(crate) const fn wraps(self) -> Spec {
        Spec { flags: self.flags | WRAPS, ..self }
    }

    /// Says that a value follows each of the keys that were found.
    pub(crate) const fn in_pairs(self) -> Spec {
        self.keys_spaced_by(|_| 2)
    }

    /// Says that the distance between two keys that were found depends on the arguments.
    pub(crate) const fn keys_spaced_by(self, key_step: fn(Args<'_>) -> usize) -> Spec {
        Spec { key_step, ..self }
    }

    /// Says that the command writes only with an option that names a destination.
    pub(crate) const fn stores(self, store: StoreOptions) -> Spec {
        Spec { store: Some(store), ..self.needs(Access::READ, Access::WRITE) }
    }

    /// Says which arguments are channels.
    pub const fn channels(self, channels: Channels) -> Spec {
        Spec { channels: Some(channels), ..self }
    }

    /// Sets the rights on the first key and on the others. By default they follow from the flags.
    pub const fn needs(self, first: Access, others: Access) -> Spec {
        Spec { needs: KeyAccess::Always([first, others]), ..self }
    }

    /// Says that the command only shows the existence, type or size of its keys.
    pub(crate) const fn reveals_no_content(self) -> Spec {
        self.needs(Access::NEITHER, Access::NEITHER)
    }

    /// Says that the command shows the content of the keys that it writes.
    pub(crate) const fn reveals_content(self) -> Spec {
        self.needs(Access::BOTH, Access::BOTH)
    }

    /// Sets rights on the keys that depend on the arguments.
    pub(crate) const fn needs_by(self, needs: fn(Args<'_>) -> Access) -> Spec {
        Spec { needs: KeyAccess::ByArguments(needs), ..self }
    }

    /// Sets the rights on all keys, for a command that may access keys that it does not name.
    pub const fn needs_on_all(self, needs_on_all: fn(Args<'_>) -> Option<Access>) -> Spec {
        Spec { needs_on_all: Some(needs_on_all), ..self }
    }

    /// Sets the tables that the command accesses. By default they follow from the flags.
    pub const fn scope(self, scope: fn(Args<'_>) -> Scope) -> Spec {
        Spec { scope: Some(scope), ..self }
    }

    /// Sets a route that depends on the arguments. By default it follows from the flags.
    pub(crate) const fn routed_by(self, route: fn(Args<'_>) -> Route) -> Spec {
        Spec { route: Some(route), ..self }
    }

    /// Says that the command only removes data.
    pub(crate) const fn removes(self) -> Spec {
        Spec { flags: self.flags | REMOVES, ..self.takes_elements() }
    }

    /// Says that the command may take the elements of a list or a sorted set from waiting clients.
    pub(crate) const fn takes_elements(self) -> Spec {
        self.takes_from(|_| &[])
    }

    /// Says that the command may take what the clients of a [line](Wait::line) wait for.
    pub(crate) const fn takes_from(self, wait_queue: fn(Args<'_>) -> &[u8]) -> Spec {
        Spec { wait_queue: Some(wait_queue), ..self }
    }

    /// Says that the command only removes data, and how it can do so in portions.
    pub(crate) const fn removes_in_chunks(self, split_removal: SplitRemovalFn) -> Spec {
        Spec { split_removal: Some(split_removal), ..self.removes() }
    }

    /// Lets scripts call a command of the server. They get their reply from `answer`.
    pub const fn in_script(self, answer: fn(Args<'_>, &mut Reply) -> CommandResult) -> Spec {
        Spec { in_script: Some(answer), ..self }
    }

    /// Lists the command in these categories instead of its group's category.
    pub const fn listed_in(self, categories: &'static [Category]) -> Spec {
        Spec { categories: Some(categories), ..self }
    }
}

impl Spec {
    /// Returns the name without the parent command: `list` for `client|list`.
    pub fn short_name(&self) -> &'static str {
        self.name.rsplit_once('|').map_or(self.name, |(_, short)| short)
    }

    /// True if the command takes this number of words, including its name.
    #[inline]
    pub fn accepts_arity(&self, arg_count: usize) -> bool {
        let arg_count = arg_count as i64;
        if self.arity < 0 { arg_count >= -self.arity } else { arg_count == self.arity }
    }

    /// True if any of `flags` is set.
    #[inline]
    pub fn has(&self, flags: u16) -> bool {
        self.flags & flags != 0
    }

    /// True if the command mostly takes less time than reading the clock twice.
    #[inline]
    pub fn is_short(&self) -> bool {
        self.has(FAST) || self.group == Group::String && self.keys == ONE
    }

    /// True if a pause of writes holds the command, and read-only scripts must not call it.
    #[inline]
    pub fn counts_as_write(&self) -> bool {
        self.has(WRITE | MAY_REPLICATE)
    }

    /// True if the command runs as several transactions when the memory is too short for one. It
    /// never does in EXEC, in a script or in a strict table.
    pub fn is_chunkable(&self) -> bool {
        self.split_removal.is_some() || self.has(FLUSHES)
    }

    /// True if scripts may call the command.
    pub fn is_for_scripts(&self) -> bool {
        !matches!(self.run, Run::Script(_) | Run::Help | Run::Server(_)) || self.in_script.is_some()
    }

    /// Returns the place where the command has to run. The number of words must be right.
    #[inline]
    pub fn route(&self, args: Args<'_>) -> Route {
        match (self.route, self.store) {
            (Some(route), _) => route(args),
            (_, Some(store)) if store.positions(args).next().is_none() => Route::Read,
            _ if self.has(LEADER) => Route::Leader,
            _ if self.has(WRITE) => Route::Write,
            _ => Route::Read,
        }
    }

    /// Returns the wait of a command that blocks with these arguments, and `None` for any other.
    ///
    /// # Errors
    ///
    /// If the timeout or the number of keys is not valid.
    #[inline]
    pub fn wait<'a>(&self, args: Args<'a>) -> Result<Option<Wait<'a>>, Failure> {
        let Run::Blocking(blocking) = &self.run else { return Ok(None) };
        (blocking.parse_wait)(args)
    }

    /// Returns the [line](Wait::line) of the clients that the command competes with, if any.
    pub(crate) fn wait_queue<'a>(&self, args: Args<'a>) -> Option<&'a [u8]> {
        self.wait_queue.map(|wait_queue| wait_queue(args))
    }

    /// True if the command has keys among its words.
    #[inline]
    pub fn has_keys(&self) -> bool {
        self.fixed_keys() != NONE || self.numkeys_index.is_some() || self.find_keys.is_some()
    }

    /// True if arguments besides those at the fixed positions may name keys.
    pub fn has_movable_keys(&self) -> bool {
        self.numkeys_index.is_some()
            || self.find_keys.is_some()
            || self.store.is_some()
            || self.needs_on_all.is_some() && self.keys != NONE
    }

    #[inline]
    fn fixed_keys(&self) -> Keys {
        // COMMAND lists shard channels as keys, but they are none.
        if self.group == Group::Pubsub { NONE } else { self.keys }
    }

    /// Returns the positions of all keys among the words of a command.
    pub fn key_positions<'a>(&self, args: Args<'a>) -> impl Iterator<Item = usize> + use<'a> {
        // The count may exceed the number of arguments.
        let counted = self.numkeys_index.and_then(|at| {
            let count = usize::try_from(parse_i64(args.get(at)?)?).ok()?;
            Some(at + 1..args.len().min((at + 1).saturating_add(count)))
        });
        let stored = self.store.into_iter().flat_map(move |store| store.positions(args));
        let found = counted.or_else(|| self.find_keys.map(|find| find(args)));
        let step = found.as_ref().map_or(1, |_| (self.key_step)(args));
        let found = found.unwrap_or_default().step_by(step);
        self.fixed_keys().positions(args.len()).chain(found).chain(stored)
    }

    /// Returns all keys among the words of a command.
    pub fn keys_of<'a>(&self, args: Args<'a>) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        self.key_positions(args).map(move |at| args.at(at))
    }

    /// Returns the positions of the channels in a command of `arg_count` words, and true if they are
    /// patterns.
    pub(crate) fn channel_positions(&self, arg_count: usize) -> (Range<usize>, bool) {
        match self.channels {
            None => (0..0, false),
            Some(Channels::First) => (1..arg_count.min(2), false),
            Some(Channels::All) => (1..arg_count, false),
            Some(Channels::Patterns) => (1..arg_count, true),
        }
    }

    /// Returns the rights that the command needs on its first key, and on its other keys.
    pub fn access(&self, args: Args<'_>) -> [Access; 2] {
        match self.needs {
            KeyAccess::Always(access) => access,
            KeyAccess::ByArguments(needs) => [needs(args); 2],
        }
    }

    /// Returns the rights that the command needs on keys that it does not name, if it accesses any.
    pub(crate) fn access_to_all(&self, args: Args<'_>) -> Option<Access> {
        self.needs_on_all?(args)
    }

    /// Returns the tables that the command accesses.
    pub(crate) fn tables(&self, args: Args<'_>) -> Scope {
        match self.scope {
            Some(scope) => scope(args),
            None if self.has(READ | WRITE) => Scope::Selected,
            None => Scope::None,
        }
    }

    /// True if the command belongs to a category.
    pub fn is_in(&self, category: Category) -> bool {
        // For scripts and transactions, READ and WRITE only say what they might do. The commands
        // inside them are checked one by one.
        let is_container_of_commands = matches!(self.group, Group::Scripting | Group::Transactions);
        let is_listed = match self.categories {
            Some(given) => given.contains(&category),
            None => self.group.category() == Some(category),
        };
        match category {
            Category::Fast => self.has(FAST),
            Category::Slow => !self.has(FAST),
            // A command that only has subcommands does nothing by itself.
            _ if self.subcommands > 0 && !self.accepts_arity(1) => false,
            Category::Read if self.has(READ) && !is_container_of_commands => true,
            Category::Write if self.has(WRITE) && !is_container_of_commands => true,
            Category::Admin | Category::Dangerous if self.has(ADMIN) => true,
            Category::Operate => self.has(ADMIN) && is_listed,
            Category::Blocking => matches!(self.run, Run::Blocking(_)),
            _ => is_listed,
        }
    }

    /// The categories that the command belongs to.
    pub fn categories(&self) -> impl Iterator<Item = Category> {
        Category::ALL.iter().map(|(category, _)| *category).filter(|it| self.is_in(*it))
    }
}

// MERGED: The keys, channels and tables that a command names, and the rights that it needs on them.

/// Positions of the keys among the words: first, last (negative: counted from the end), and step.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Keys(pub i64, pub i64, pub i64);

/// No key has a fixed position.
pub const NONE: Keys = Keys(0, 0, 0);
/// The first argument is the key.
pub const ONE: Keys = Keys(1, 1, 1);
/// The first two arguments are keys.
pub const BOTH: Keys = Keys(1, 2, 1);
/// All arguments are keys.
pub const ALL: Keys = Keys(1, -1, 1);
/// The arguments are pairs of a key and a value.
pub const PAIRS: Keys = Keys(1, -1, 2);
/// All arguments but the last are keys.
pub(crate) const BUT_LAST: Keys = Keys(1, -2, 1);

impl Keys {
    /// Returns the positions in a command of `arg_count` words.
    fn positions(self, arg_count: usize) -> impl Iterator<Item = usize> {
        let Keys(first, last, step) = self;
        let last = if last < 0 { arg_count as i64 + last } else { last };
        let end = if first == 0 { 0 } else { (last + 1).clamp(0, arg_count as i64) };
        (first as usize..end as usize).step_by(step.max(1) as usize)
    }
}

/// Options that name a key for the result. Without one, the command only reads.
#[derive(Clone, Copy)]
pub(crate) struct StoreOptions {
    /// Position of the first option.
    pub(crate) from: usize,
    pub(crate) options: &'static [&'static str],
}

impl StoreOptions {
    /// Returns the positions of the words that follow one of the options.
    pub(crate) fn positions(self, args: Args<'_>) -> impl Iterator<Item = usize> {
        (self.from + 1..args.len()).filter(move |at| {
            self.options.iter().any(|it| args.at(at - 1).eq_ignore_ascii_case(it.as_bytes()))
        })
    }
}

/// The arguments that are channels.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Channels {
    /// The first argument.
    First,
    /// All arguments.
    All,
    /// All arguments are patterns of channels.
    Patterns,
}

/// The tables that a command accesses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// No table.
    None,
    /// The table that the client has selected.
    Selected,
    /// The table whose name is the word at this position. Without that word: all tables.
    Named(usize),
    /// The table with this database number.
    Database(u8),
    /// Any table.
    All,
}

/// Rights on keys, or the need for them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Access {
    /// True if the content may be read.
    pub reads: bool,
    /// True if the key may be changed.
    pub writes: bool,
}

impl Access {
    /// Read access only.
    pub const READ: Access = Access { reads: true, writes: false };
    /// Write access only.
    pub const WRITE: Access = Access { reads: false, writes: true };
    /// Read and write access.
    pub const BOTH: Access = Access { reads: true, writes: true };
    /// Neither read nor write access: enough to learn a key's existence, type and size.
    pub const NEITHER: Access = Access { reads: false, writes: false };

    pub(crate) fn includes(self, needed: Access) -> bool {
        (self.reads || !needed.reads) && (self.writes || !needed.writes)
    }
}

// MERGED: The function of a command, and the place where it runs.

/// Result of a command that has written its reply, or is refused.
pub type CommandResult = Result<(), Failure>;

/// The user that has sent a command, as the commands on leases need it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientUser {
    /// A number for the user, the same on every node.
    pub number: u64,
    /// True if the user has all permissions.
    pub is_unrestricted: bool,
}

/// The way in which a command is executed.
#[derive(Clone, Copy)]
pub enum Run {
    /// A function on the data of one table.
    Data(fn(&mut Transaction<'_>, Args<'_>, &mut Reply) -> CommandResult),
    /// The same, with the client's user.
    DataWithUser(fn(&mut Transaction<'_>, ClientUser, Args<'_>, &mut Reply) -> CommandResult),
    /// A function that takes an element or reads an entry, for which a client may wait.
    Blocking(BlockingCommand),
    /// A script in Lua. The first argument is its text or its name.
    Script(ScriptKind),
    /// The list of the subcommands.
    Help,
    /// PING. The server answers it for a connection, whose subscriptions change the reply.
    Ping,
    /// SELECT. The server executes it for a connection, and the executor for a script.
    Select,
    /// A message to a channel. The server sends that of a script once the script has committed.
    Publish {
        /// True for a shard channel.
        is_shard: bool,
    },
    /// A command of the server: its position among the rows that the server has given.
    Server(usize),
}

/// The first argument of a command that runs a script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScriptKind {
    /// The text of the script.
    Text,
    /// The SHA1 of a script that the server keeps.
    Sha1,
    /// The name of a function in a library that the server keeps.
    Function,
}

/// A blocking command.
#[derive(Clone, Copy)]
pub struct BlockingCommand {
    /// Takes an element and replies with it.
    pub(crate) run: fn(&mut Transaction<'_>, Args<'_>, &mut Reply) -> Result<Executed, Failure>,
    pub(crate) parse_wait: ParseWait,
    pub(crate) empty_reply: EmptyReplyFn,
}

/// Result of a command that has not failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Executed {
    /// The reply is written.
    Replied,
    /// A blocking command found no element. It has written no reply, and may be repeated.
    WouldBlock,
}

/// Parses the wait of a blocking command. `None` if its arguments ask for none.
pub(crate) type ParseWait = fn(Args<'_>) -> Result<Option<Wait<'_>>, Failure>;

/// Writes the reply of a blocking command that finds nothing in EXEC or a script. It does not wait
/// there.
pub(crate) type EmptyReplyFn = fn(&mut Reply);

/// Number of members that a portion of a large removal has.
pub(crate) const REMOVAL_CHUNK_LEN: usize = 2_048;

/// Divides a removal, given the present state of its key.
pub(crate) type SplitRemovalFn =
    fn(&mut Transaction<'_>, Args<'_>) -> Result<RemovalSplit, Failure>;

/// The command that removes the first portion, and the one that does the rest afterwards. `None` if
/// the removal is small.
pub(crate) type RemovalSplit = Option<[Command; 2]>;

/// The wait of a blocking command. Its reply after the timeout is a null array.
pub struct Wait<'a> {
    /// Positions of the keys at which an element may arrive.
    pub keys: Range<usize>,
    /// Time limit. `None` means waiting for ever.
    pub timeout: Option<Duration>,
    /// Name of the line of the clients that compete for the same elements, and so are served in
    /// turn. `None` if the command takes nothing away from others.
    pub queue: Option<&'a [u8]>,
    /// `Some` if the command also takes the entries that others have left idle.
    pub claim: Option<ClaimWait>,
    /// Returns true if this copy of the table is worth another attempt. It gets `keys`.
    pub may_succeed: fn(&mut Transaction<'_>, Args<'_>, Range<usize>) -> bool,
    /// Returns the command for all further attempts, if its words refer to the present state.
    pub pin: Option<fn(&mut Transaction<'_>, Args<'_>) -> Command>,
}

/// The wait of `XREADGROUP` with `CLAIM` for a pending entry to become idle.
#[derive(Clone, Copy)]
pub struct ClaimWait {
    /// Milliseconds after its last delivery from which an entry may be claimed.
    pub min_idle: u64,
    /// Returns the earliest cluster time at which the command can claim an entry that this copy of
    /// the table has, in milliseconds since the Unix epoch. `None` if no entry is pending. Looks at
    /// all pending entries of the group.
    pub next_idle: fn(&mut Transaction<'_>, Args<'_>) -> Option<u64>,
}

/// The place where a command has to run, given its arguments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// The command only reads, so it runs on the client's node.
    Read,
    /// The command writes. The leader orders it if the table is `ordered`.
    Write,
    /// The command decides something once for all nodes, so the leader runs it in any table.
    Leader,
    /// The command takes a key to another database, which no single transaction can do.
    Transfer(Transfer),
}

/// A copy or move of the key in the first argument to another database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Transfer {
    /// Position of the destination key.
    pub to: usize,
    /// Number of the destination's database.
    pub database: u8,
    /// True if an existing destination key is overwritten.
    pub replaces: bool,
    /// True if the source key is deleted afterwards.
    pub moves: bool,
}

// MERGED: Categories and groups of commands, as the rules of users and COMMAND name them.

/// Category of commands. The names are Redis's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants are Redis's names")]
pub enum Category {
    Keyspace,
    Read,
    Write,
    Set,
    SortedSet,
    List,
    Hash,
    String,
    Bitmap,
    HyperLogLog,
    Geo,
    Stream,
    Pubsub,
    Admin,
    Fast,
    Slow,
    Blocking,
    Dangerous,
    Connection,
    Transaction,
    Scripting,
    /// The operator's commands of Tombolo. Redis has no such category.
    Operate,
}

impl Category {
    /// All categories with their names, in Redis's order, followed by Tombolo's own `operate`.
    pub const ALL: [(Category, &'static str); 22] = [
        (Category::Keyspace, "keyspace"),
        (Category::Read, "read"),
        (Category::Write, "write"),
        (Category::Set, "set"),
        (Category::SortedSet, "sortedset"),
        (Category::List, "list"),
        (Category::Hash, "hash"),
        (Category::String, "string"),
        (Category::Bitmap, "bitmap"),
        (Category::HyperLogLog, "hyperloglog"),
        (Category::Geo, "geo"),
        (Category::Stream, "stream"),
        (Category::Pubsub, "pubsub"),
        (Category::Admin, "admin"),
        (Category::Fast, "fast"),
        (Category::Slow, "slow"),
        (Category::Blocking, "blocking"),
        (Category::Dangerous, "dangerous"),
        (Category::Connection, "connection"),
        (Category::Transaction, "transaction"),
        (Category::Scripting, "scripting"),
        (Category::Operate, "operate"),
    ];

    /// Finds a category by its name in any case.
    pub fn find(name: &[u8]) -> Option<Category> {
        let has_name = |(_, known): &&(Category, &str)| known.as_bytes().eq_ignore_ascii_case(name);
        Category::ALL.iter().find(has_name).map(|(category, _)| *category)
    }

    /// The name in rules, without the `@`.
    pub fn name(self) -> &'static str {
        Category::ALL[self as usize].1
    }
}

/// Group of commands in Redis's manual.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants are Redis's names")]
pub enum Group {
    String,
    Hash,
    Set,
    SortedSet,
    List,
    Bitmap,
    HyperLogLog,
    Geo,
    Stream,
    Generic,
    Pubsub,
    Connection,
    Transactions,
    Scripting,
    Server,
    Cluster,
}

impl Group {
    /// The name in COMMAND DOCS.
    pub fn name(self) -> &'static str {
        match self {
            Group::String => "string",
            Group::Hash => "hash",
            Group::Set => "set",
            Group::SortedSet => "sorted-set",
            Group::List => "list",
            Group::Bitmap => "bitmap",
            Group::HyperLogLog => "hyperloglog",
            Group::Geo => "geo",
            Group::Stream => "stream",
            Group::Generic => "generic",
            Group::Pubsub => "pubsub",
            Group::Connection => "connection",
            Group::Transactions => "transactions",
            Group::Scripting => "scripting",
            Group::Server => "server",
            Group::Cluster => "cluster",
        }
    }

    /// The category that the commands of the group belong to, unless their rows name others.
    fn category(self) -> Option<Category> {
        Some(match self {
            Group::String => Category::String,
            Group::Hash => Category::Hash,
            Group::Set => Category::Set,
            Group::SortedSet => Category::SortedSet,
            Group::List => Category::List,
            Group::Bitmap => Category::Bitmap,
            Group::HyperLogLog => Category::HyperLogLog,
            Group::Geo => Category::Geo,
            Group::Stream => Category::Stream,
            Group::Generic => Category::Keyspace,
            Group::Pubsub => Category::Pubsub,
            Group::Connection => Category::Connection,
            Group::Transactions => Category::Transaction,
            Group::Scripting => Category::Scripting,
            Group::Server | Group::Cluster => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::Category;

    #[test]
    fn names_and_numbers_agree() {
        for (index, (category, name)) in Category::ALL.iter().enumerate() {
            assert_eq!(*category as usize, index);
            assert_eq!(category.name(), *name);
            assert_eq!(Category::find(name.to_ascii_uppercase().as_bytes()), Some(*category));
        }
        assert_eq!(Category::find(b"all"), None);
    }
}
