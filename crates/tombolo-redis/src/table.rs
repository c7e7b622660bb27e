//! The command table: the rows of this crate and of the server, found by name without allocation.

use crate::{
    commands::GROUPS,
    protocol::{Args, Failure, Reply, quoted},
    spec::{Run, Spec, WITH_WORDS, WRAPS},
};

/// Maximum length of a command name.
const NAME_LIMIT: usize = 20;
const SLOTS: usize = 1024;
const EMPTY: u16 = u16::MAX;

/// Every command, each followed by its subcommands.
pub struct CommandTable {
    specs: Vec<Spec>,
    /// Open-addressing hash table from the names of commands to their numbers.
    index: [u16; SLOTS],
}

impl CommandTable {
    /// Builds the table from the rows of this crate and those of the server. The row of a
    /// subcommand follows that of its command, and inherits its categories.
    pub fn new(server: impl IntoIterator<Item = Spec>) -> CommandTable {
        let mut table = CommandTable { specs: Vec::new(), index: [EMPTY; SLOTS] };
        for (group, rows) in GROUPS {
            for mut spec in rows.iter().copied() {
                spec.group = *group;
                table.add(spec);
            }
        }
        for (position, mut spec) in server.into_iter().enumerate() {
            if let Run::Server(own) = &mut spec.run {
                *own = position;
            }
            table.add(spec);
        }
        table
    }

    fn add(&mut self, mut spec: Spec) {
        // The loop in `find` ends at an empty slot, so the index must never be full.
        assert!(self.specs.len() < SLOTS / 2, "the index is too small for quick look-ups");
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
            assert!(spec.name.len() <= NAME_LIMIT);
            let mut slot = slot_of(spec.name.as_bytes());
            while self.index[slot] != EMPTY {
                slot = (slot + 1) % SLOTS;
            }
            self.index[slot] = spec.number;
        }
        self.specs.push(spec);
    }

    /// Every command, each followed by its subcommands. The position of a row is its number.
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

    /// Finds a command by its name in any case, mostly with one probe.
    #[inline]
    pub fn find(&self, name: &[u8]) -> Option<&Spec> {
        if name.len() > NAME_LIMIT {
            return None;
        }
        let mut slot = slot_of(name);
        loop {
            // An empty slot holds the number of no command.
            let spec = self.by_number(self.index[slot])?;
            let is_same = |(own, got): (u8, &u8)| own == got.to_ascii_lowercase();
            if spec.name.len() == name.len() && spec.name.bytes().zip(name).all(is_same) {
                return Some(spec);
            }
            slot = (slot + 1) % SLOTS;
        }
    }

    /// Finds the command or subcommand that the words name. `None` if there is no such command.
    ///
    /// # Errors
    ///
    /// If there is no such subcommand.
    #[inline]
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

    /// Returns the command that a client needs the rights to: the one inside TOMBOLO WITH, and any
    /// other itself.
    #[inline]
    pub fn checked_as<'t, 'a>(&'t self, spec: &'t Spec, args: Args<'a>) -> (&'t Spec, Args<'a>) {
        if !spec.has(WRAPS) || !spec.takes(args.len()) {
            return (spec, args);
        }
        self.wrapped(spec, args)
    }

    #[cold]
    fn wrapped<'t, 'a>(&'t self, spec: &'t Spec, args: Args<'a>) -> (&'t Spec, Args<'a>) {
        let inner = args.inner(WITH_WORDS);
        let found = self.find(inner.at(0)).filter(|found| found.takes(inner.len()));
        found.map_or((spec, args), |found| (found, inner))
    }

    fn find_subcommand(&self, spec: &Spec, name: &[u8]) -> Option<&Spec> {
        let mut subcommands = self.subcommands(spec).iter();
        subcommands.find(|sub| sub.own_name().as_bytes().eq_ignore_ascii_case(name))
    }

    /// Finds a command by its name, or a subcommand by a name such as `config|get`.
    pub fn named(&self, name: &[u8]) -> Option<&Spec> {
        let mut parts = name.splitn(2, |byte| *byte == b'|');
        let spec = self.find(parts.next()?)?;
        parts.next().map_or(Some(spec), |own| self.find_subcommand(spec, own))
    }

    /// Replies to the subcommand HELP, whose row is `spec`, in Redis's format.
    pub fn help(&self, spec: &Spec, reply: &mut Reply) {
        let name = spec.name.split('|').next().unwrap_or_default();
        let subcommands = self.find(name.as_bytes()).map_or(&[][..], |it| self.subcommands(it));
        let name = name.to_ascii_uppercase();
        reply.array(1 + 2 * subcommands.len());
        reply.simple(&format!("{name} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"));
        for sub in subcommands {
            let line = format!("{} {}", sub.own_name().to_ascii_uppercase(), sub.usage);
            reply.simple(line.trim_end());
            reply.simple(&format!("    {}", sub.summary));
        }
    }
}

#[inline]
fn slot_of(name: &[u8]) -> usize {
    // Letters differ from their capitals in one bit.
    let folded = name.iter().fold(0_u64, |all, byte| all.rotate_left(5) ^ u64::from(byte | 0x20));
    // Fibonacci hashing: the multiplication spreads the name over the top bits, which are the slot.
    let mixed = folded.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed >> 54) as usize
}

#[cfg(test)]
pub(crate) mod tests;
