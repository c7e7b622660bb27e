//! The command table, which finds the [`Spec`] of a command by its name.
//!
//! The table joins the commands of this crate with those that the server implements itself, such as
//! `CLIENT` and `CONFIG`. Every request needs a lookup, and clients send names in any case, so the
//! lookup neither allocates nor converts the name. It reduces the name to a case-insensitive
//! *digest* of two integers, and finds the digest in an open-addressing hash table. For example,
//! `GET`, `get` and `Get` have the same digest.
//!
//! Only top-level commands are in the hash table. The subcommands of a command directly follow it
//! in the list of entries, and are searched one by one.

use crate::commands::GROUPS;
use crate::protocol::{Args, Failure, ReplyBuffer, quoted};
use crate::spec::{Run, Spec, WRAPPER_ARG_COUNT, WRAPS};

/// Maximum length of a command name.
const MAX_NAME_LEN: usize = 20;
/// Size of the hash table. `slot_of` depends on it, because it keeps 10 bits of the hash.
const INDEX_SLOTS: usize = 1024;
const EMPTY_SLOT: u16 = u16::MAX;
/// The bit in which a letter differs from its capital, in each of eight bytes.
const CASE_BITS: u64 = 0x2020_2020_2020_2020;

/// The entries of all commands that a node knows.
pub struct CommandTable {
    specs: Vec<Spec>,
    /// Open-addressing hash table from the names of commands to their numbers.
    index: [Slot; INDEX_SLOTS],
}

/// A case-insensitive summary of a command's name; see [`digest_of`].
type Digest = [u64; 2];

/// One slot of the hash table `CommandTable::index`.
#[derive(Clone, Copy)]
struct Slot {
    /// The [digest](digest_of) of the command's name: its first and last eight bytes, without
    /// regard to case.
    digest: Digest,
    /// The command's index in `CommandTable::specs`, or [`EMPTY_SLOT`].
    number: u16,
    /// The length of the name, if the digest and the length together identify the name. That is the
    /// case for names of up to 16 letters, because the digest contains all of them. Their lookup
    /// then needs no comparison of strings.
    unique_length: Option<u8>,
}

impl CommandTable {
    /// Builds the table from the commands of this crate, followed by those of the `server`.
    ///
    /// The entry of a subcommand must directly follow its command or that command's other
    /// subcommands. It inherits the command's ACL categories unless it has its own.
    ///
    /// # Panics
    ///
    /// If a name occurs twice or has more than 20 bytes, if a subcommand is misplaced, or if there
    /// are more than 512 entries.
    pub fn new(server: impl IntoIterator<Item = Spec>) -> CommandTable {
        let empty = Slot { digest: [0; 2], number: EMPTY_SLOT, unique_length: None };
        let mut table = CommandTable { specs: Vec::new(), index: [empty; INDEX_SLOTS] };
        for (group, specs) in GROUPS {
            for mut spec in specs.iter().copied() {
                spec.group = *group;
                table.add(spec);
            }
        }
        for (position, mut spec) in server.into_iter().enumerate() {
            if let Run::Server(server_index) = &mut spec.run {
                *server_index = position;
            }
            table.add(spec);
        }
        table
    }

    fn add(&mut self, mut spec: Spec) {
        // The loop in `find` ends at an empty slot, so the index must never be full.
        assert!(self.specs.len() < INDEX_SLOTS / 2, "the index is too small for quick look-ups");
        assert!(self.named(spec.name.as_bytes()).is_none(), "{} has two rows", spec.name);
        spec.number = self.specs.len() as u16;
        if let Some((name, _)) = spec.name.split_once('|') {
            let command = self.find(name.as_bytes()).expect("a command precedes its subcommands");
            let position = usize::from(command.number);
            let command = &mut self.specs[position];
            command.subcommands += 1;
            assert_eq!(command.number + command.subcommands, spec.number, "{}", spec.name);
            spec.categories = spec.categories.or(command.categories);
        } else {
            assert!(spec.name.len() <= MAX_NAME_LEN);
            let name = spec.name.as_bytes();
            let digest = digest_of(name);
            let mut slot = slot_of(digest);
            while self.index[slot].number != EMPTY_SLOT {
                slot = (slot + 1) % INDEX_SLOTS;
            }
            let is_unique =
                name.len() <= size_of::<Digest>() && name.iter().all(u8::is_ascii_lowercase);
            let unique_length = is_unique.then_some(name.len() as u8);
            self.index[slot] = Slot { digest, number: spec.number, unique_length };
        }
        self.specs.push(spec);
    }

    /// All entries, each command followed by its subcommands. The index of an entry is its
    /// [`number`](Spec::number).
    pub fn all(&self) -> &[Spec] {
        &self.specs
    }

    /// Every command, without subcommands.
    pub fn commands(&self) -> impl Iterator<Item = &Spec> {
        self.specs.iter().filter(|spec| !spec.name.contains('|'))
    }

    /// The subcommands of a command.
    pub fn subcommands(&self, spec: &Spec) -> &[Spec] {
        &self.specs[usize::from(spec.number) + 1..][..usize::from(spec.subcommands)]
    }

    /// Finds a command or subcommand by its number.
    #[inline]
    pub fn by_number(&self, number: u16) -> Option<&Spec> {
        self.specs.get(usize::from(number))
    }

    /// Finds a top-level command by its name in any case. This usually takes one probe.
    #[inline(always)]
    pub fn find(&self, name: &[u8]) -> Option<&Spec> {
        if name.len() > MAX_NAME_LEN {
            return None;
        }
        let wanted = digest_of(name);
        let mut slot = slot_of(wanted);
        loop {
            let Slot { digest, number, unique_length } = self.index[slot];
            // No command has the number `EMPTY_SLOT`, so an empty slot ends the search here.
            let spec = self.by_number(number)?;
            if digest == wanted && (unique_length == Some(name.len() as u8) || is_named(spec, name))
            {
                return Some(spec);
            }
            slot = (slot + 1) % INDEX_SLOTS;
        }
    }

    /// Finds the entry for a request, such as `client|list` for `CLIENT LIST`. Returns `None` if
    /// the command is unknown. Does not check the arity.
    ///
    /// # Errors
    ///
    /// If the command is known, but its subcommand is not.
    #[inline(always)]
    pub fn resolve(&self, args: Args<'_>) -> Result<Option<&Spec>, Failure> {
        let Some(spec) = self.find(args.at(0)) else { return Ok(None) };
        if spec.subcommands == 0 || args.len() == 1 {
            return Ok(Some(spec));
        }
        self.resolve_subcommand(spec, args)
    }

    #[inline(never)]
    fn resolve_subcommand(&self, spec: &Spec, args: Args<'_>) -> Result<Option<&Spec>, Failure> {
        let found = self.find_subcommand(spec, args.at(1));
        found.map(Some).ok_or_else(|| Failure::UnknownSubcommand {
            command: spec.name.to_ascii_uppercase(),
            got: quoted(args.at(1), 128),
        })
    }

    /// Returns the command whose ACL permissions the client needs. That is `SET k v` for
    /// `TOMBOLO WITH id SET k v`, and the given command in all other cases.
    #[inline]
    pub fn checked_as<'t, 'a>(&'t self, spec: &'t Spec, args: Args<'a>) -> (&'t Spec, Args<'a>) {
        if !spec.has(WRAPS) || !spec.accepts_arity(args.len()) {
            return (spec, args);
        }
        self.wrapped(spec, args)
    }

    #[cold]
    fn wrapped<'t, 'a>(&'t self, spec: &'t Spec, args: Args<'a>) -> (&'t Spec, Args<'a>) {
        let inner = args.inner(WRAPPER_ARG_COUNT);
        let found = self.find(inner.at(0)).filter(|found| found.accepts_arity(inner.len()));
        found.map_or((spec, args), |found| (found, inner))
    }

    fn find_subcommand(&self, spec: &Spec, name: &[u8]) -> Option<&Spec> {
        let mut subcommands = self.subcommands(spec).iter();
        subcommands.find(|sub| sub.short_name().as_bytes().eq_ignore_ascii_case(name))
    }

    /// Finds a command by its name, or a subcommand by a name such as `config|get`.
    pub fn named(&self, name: &[u8]) -> Option<&Spec> {
        let mut parts = name.splitn(2, |byte| *byte == b'|');
        let spec = self.find(parts.next()?)?;
        parts.next().map_or(Some(spec), |server_index| self.find_subcommand(spec, server_index))
    }

    /// Writes the reply to a `HELP` subcommand in Redis's format. `spec` is the entry of that
    /// subcommand, such as `object|help`.
    pub fn help(&self, spec: &Spec, reply: &mut ReplyBuffer) {
        let name = spec.name.split('|').next().unwrap_or_default();
        let subcommands = self.find(name.as_bytes()).map_or(&[][..], |it| self.subcommands(it));
        let name = name.to_ascii_uppercase();
        reply.array(1 + 2 * subcommands.len());
        reply.simple(&format!("{name} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"));
        for sub in subcommands {
            let line = format!("{} {}", sub.short_name().to_ascii_uppercase(), sub.usage);
            reply.simple(line.trim_end());
            reply.simple(&format!("    {}", sub.summary));
        }
    }
}

#[inline(never)]
fn is_named(spec: &Spec, name: &[u8]) -> bool {
    spec.name.as_bytes().eq_ignore_ascii_case(name)
}

/// Returns the first and the last eight bytes of a name, or all bytes of a shorter one. The bit
/// that distinguishes lower from upper case is set in every byte, so the case makes no difference.
#[inline(always)]
fn digest_of(name: &[u8]) -> Digest {
    let ends = match *name {
        [] => [0; 2],
        [first] => [first.into(), 0],
        [first, second] | [first, second, _] => {
            [u16::from_le_bytes([first, second]).into(), name[name.len() - 1].into()]
        }
        _ if name.len() < 8 => ends_of(name).map(|end| u32::from_le_bytes(end).into()),
        _ => ends_of(name).map(u64::from_le_bytes),
    };
    [ends[0] | CASE_BITS, ends[1] | CASE_BITS]
}

/// Returns the first and the last `N` bytes of a name. The name must have at least `N` bytes.
#[inline(always)]
fn ends_of<const N: usize>(name: &[u8]) -> [[u8; N]; 2] {
    [&name[..N], &name[name.len() - N..]].map(|end| end.try_into().expect("it has N bytes"))
}

#[inline]
fn slot_of([first, last]: Digest) -> usize {
    // Fibonacci hashing: the multiplication spreads the name over the top bits, which are the slot.
    ((first ^ last.rotate_left(32)).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 54) as usize
}

#[cfg(test)]
pub(crate) mod tests;
