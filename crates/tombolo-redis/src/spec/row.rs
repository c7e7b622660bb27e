//! The row of a command, its builders, and the answers that follow from it.

use std::ops::Range;

use super::{
    category::{Category, Group},
    keys::{Access, Channels, Keys, NONE, ONE, Scope, StoreOptions},
    run::{CommandResult, Route, Run, SplitRemovalFn, Wait},
};
use crate::protocol::{Args, Failure, Reply, parse_i64};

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
