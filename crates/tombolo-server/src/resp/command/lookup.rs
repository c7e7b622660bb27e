//! Lookup of commands by name, without allocation and mostly with one probe.

use super::{
    super::{
        failure::{Failure, quoted},
        parser::Args,
    },
    rows::COMMANDS,
    spec::Spec,
};

/// Maximum length of a command name. Only the last 16 letters of a name are hashed.
const NAME_LIMIT: usize = 20;
const SLOTS: usize = 1024;
const EMPTY: u16 = u16::MAX;
/// Number of low bits in a command number that hold the command's position. The higher bits
/// identify the subcommand.
const POSITION_BITS: u32 = 10;
/// Open-addressing hash table from names to positions in [`COMMANDS`], built at compile time.
static INDEX: [u16; SLOTS] = index();

/// Every command, each followed by its subcommands.
pub(crate) fn all_commands() -> impl Iterator<Item = &'static Spec> {
    COMMANDS.iter().flat_map(|spec| std::iter::once(spec).chain(spec.subcommands))
}

/// Finds a command by its name in any case. Returns its number, too, for [`by_number`].
pub(crate) fn find(name: &[u8]) -> Option<(u16, &'static Spec)> {
    if name.len() > NAME_LIMIT {
        return None;
    }
    let mut slot = slot_of(fold(name));
    while INDEX[slot] != EMPTY {
        let position = INDEX[slot];
        let spec = &COMMANDS[usize::from(position)];
        if spec.name.as_bytes().eq_ignore_ascii_case(name) {
            return Some((position, spec));
        }
        // On a hash collision, probe the next slot.
        slot = (slot + 1) % SLOTS;
    }
    None
}

/// Finds the command or subcommand that the words name, and its number. `None` if there is no such
/// command.
///
/// # Errors
///
/// If there is no such subcommand.
pub(crate) fn resolve(args: Args<'_>) -> Result<Option<(u16, &'static Spec)>, Failure> {
    let Some((mut number, mut spec)) = find(args.at(0)) else { return Ok(None) };
    if let (false, Some(got)) = (spec.subcommands.is_empty(), args.get(1)) {
        (number, spec) = find_subcommand(number, spec, got).ok_or_else(|| {
            let command = spec.name.to_ascii_uppercase();
            Failure::UnknownSubcommand { command, got: quoted(got, 128) }
        })?;
    }
    Ok(Some((number, spec)))
}

/// Finds a subcommand by its name in any case. Returns its number, too, for [`by_number`].
pub(crate) fn find_subcommand(
    number: u16,
    spec: &'static Spec,
    name: &[u8],
) -> Option<(u16, &'static Spec)> {
    let position = spec
        .subcommands
        .iter()
        .position(|sub| sub.own_name().as_bytes().eq_ignore_ascii_case(name))?;
    Some((number | (position as u16 + 1) << POSITION_BITS, &spec.subcommands[position]))
}

/// Finds a command by its name, or a subcommand by a name such as `config|get`.
pub(crate) fn named(name: &[u8]) -> Option<&'static Spec> {
    let mut parts = name.splitn(2, |byte| *byte == b'|');
    let (number, spec) = find(parts.next()?)?;
    match parts.next() {
        None => Some(spec),
        Some(own) => find_subcommand(number, spec, own).map(|(_, sub)| sub),
    }
}

/// The command that a subcommand belongs to, or the command itself.
pub(crate) fn command_of(spec: &'static Spec) -> &'static Spec {
    let name = spec.name.split('|').next().unwrap_or_default();
    find(name.as_bytes()).map_or(spec, |(_, command)| command)
}

/// Finds a command or subcommand by its number: the command's position in the low bits, the
/// subcommand's position plus one above them.
pub(crate) fn by_number(number: u16) -> Option<&'static Spec> {
    let (command, subcommand) = positions(number);
    let spec = COMMANDS.get(command)?;
    match subcommand {
        0 => Some(spec),
        place => spec.subcommands.get(place - 1),
    }
}

/// Splits a number into the command's position, and that of the subcommand plus one. The second is
/// 0 for the command itself.
pub(crate) fn positions(number: u16) -> (usize, usize) {
    (usize::from(number) % (1 << POSITION_BITS), usize::from(number >> POSITION_BITS))
}

/// Packs a name into one number, in lower case.
const fn fold(name: &[u8]) -> u128 {
    let mut folded = 0;
    let mut i = 0;
    while i < name.len() {
        folded = folded << 8 | name[i].to_ascii_lowercase() as u128;
        i += 1;
    }
    folded
}

const fn slot_of(folded: u128) -> usize {
    // Fibonacci hashing: the multiplication spreads the name over the top bits, which are the slot.
    let mixed = (folded as u64 ^ (folded >> 64) as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed >> 54) as usize
}

const fn index() -> [u16; SLOTS] {
    // The loop in `find` ends at an empty slot, so the index must never be full. The limit also
    // keeps every position below `EMPTY`.
    assert!(COMMANDS.len() < SLOTS / 2, "the index is too small for quick look-ups");
    let mut index = [EMPTY; SLOTS];
    let mut i = 0;
    while i < COMMANDS.len() {
        assert!(COMMANDS[i].name.len() <= NAME_LIMIT);
        let mut slot = slot_of(fold(COMMANDS[i].name.as_bytes()));
        while index[slot] != EMPTY {
            slot = (slot + 1) % SLOTS;
        }
        index[slot] = i as u16;
        i += 1;
    }
    index
}

#[cfg(test)]
mod tests {
    use super::{COMMANDS, by_number, find, find_subcommand};

    #[test]
    fn every_command_is_found_in_any_case() {
        for spec in COMMANDS {
            for name in [spec.name.to_owned(), spec.name.to_ascii_uppercase()] {
                let (number, found) = find(name.as_bytes()).unwrap();
                assert_eq!(found.name, spec.name);
                assert_eq!(by_number(number).unwrap().name, spec.name);
            }
            let (number, _) = find(spec.name.as_bytes()).unwrap();
            for sub in spec.subcommands {
                let name = sub.own_name().to_ascii_uppercase();
                let (number, found) = find_subcommand(number, spec, name.as_bytes()).unwrap();
                assert_eq!(found.name, sub.name);
                assert_eq!(by_number(number).unwrap().name, sub.name);
            }
        }
    }

    #[test]
    fn unknown_names_are_not_found() {
        for name in ["", "ge", "gett", "xadd", "a name that is far too long to be a command"] {
            assert!(find(name.as_bytes()).is_none(), "{name}");
        }
        assert!(by_number(u16::MAX).is_none());
    }
}
