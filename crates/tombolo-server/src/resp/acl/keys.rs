//! Keys that a command names, and the rights that it needs on each.

use crate::resp::{
    command::{READ, Spec, WRITE},
    number::parse_i64,
    parser::Args,
};

/// Rights on keys, or the need for them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Access {
    pub(crate) reads: bool,
    pub(crate) writes: bool,
}

impl Access {
    pub(crate) const READ: Access = Access { reads: true, writes: false };
    pub(crate) const WRITE: Access = Access { reads: false, writes: true };
    pub(crate) const BOTH: Access = Access { reads: true, writes: true };
    /// Neither read nor write access: enough to learn a key's existence, type and size.
    pub(crate) const NEITHER: Access = Access { reads: false, writes: false };

    pub(crate) fn includes(self, needed: Access) -> bool {
        (self.reads || !needed.reads) && (self.writes || !needed.writes)
    }
}

/// Commands whose key rights differ from their flags: names, rights on the first key, and rights on
/// the other keys.
const EXCEPTIONS: &[(&[&str], Access, Access)] = &[
    (
        &[
            "exists",
            "hexists",
            "hlen",
            "hstrlen",
            "llen",
            "memory|usage",
            "object|encoding",
            "object|refcount",
            "scard",
            "sismember",
            "strlen",
            "touch",
            "type",
            "watch",
            "zcard",
        ],
        Access::NEITHER,
        Access::NEITHER,
    ),
    // These commands write a key and also return its content.
    (
        &[
            "bitfield",
            "blmpop",
            "blpop",
            "brpop",
            "bzmpop",
            "bzpopmax",
            "bzpopmin",
            "decr",
            "decrby",
            "delex",
            "eval",
            "evalsha",
            "fcall",
            "getdel",
            "getex",
            "getset",
            "hgetdel",
            "hgetex",
            "hincrby",
            "hincrbyfloat",
            "incr",
            "incrby",
            "incrbyfloat",
            "lmpop",
            "lpop",
            "move",
            "rpop",
            "set",
            "setbit",
            "spop",
            "zincrby",
            "zmpop",
            "zpopmax",
            "zpopmin",
        ],
        Access::BOTH,
        Access::BOTH,
    ),
    (
        &["blmove", "brpoplpush", "lmove", "rename", "renamenx", "rpoplpush", "smove"],
        Access::BOTH,
        Access::WRITE,
    ),
    (&["copy", "georadius", "georadiusbymember", "sort"], Access::READ, Access::WRITE),
    (&["pfmerge"], Access::BOTH, Access::READ),
    (&["tombolo|resolve"], Access::WRITE, Access::WRITE),
    (
        &[
            "bitop",
            "geosearchstore",
            "sdiffstore",
            "sinterstore",
            "sunionstore",
            "zdiffstore",
            "zinterstore",
            "zrangestore",
            "zunionstore",
        ],
        Access::WRITE,
        Access::READ,
    ),
];

/// Returns the rights that a command needs on its first key, and on its other keys.
pub(crate) fn needs(spec: &Spec, args: Args<'_>) -> [Access; 2] {
    let has = |word: &[u8]| args.from(3).any(|option| option.eq_ignore_ascii_case(word));
    // The steps of BITFIELD that only read have three words each.
    let only_gets =
        || (2..args.len()).step_by(3).all(|at| args.at(at).eq_ignore_ascii_case(b"get"));
    match spec.name {
        // SET reveals the old value only with GET or IFEQ. Otherwise write access is enough.
        "set" if !has(b"get") && !has(b"ifeq") => return [Access::WRITE; 2],
        "bitfield" if only_gets() => return [Access::READ; 2],
        _ => {}
    }
    let exception = EXCEPTIONS.iter().find(|(names, ..)| names.contains(&spec.name));
    if let Some((_, first, others)) = exception {
        return [*first, *others];
    }
    [Access { reads: spec.has(READ), writes: spec.has(WRITE) }; 2]
}

/// Returns the rights that a command needs on all keys, if it accesses keys that it does not name.
pub(crate) fn needs_on_all(spec: &Spec, args: Args<'_>) -> Option<Access> {
    match spec.name {
        "tombolo|undo" => Some(Access::BOTH),
        _ => shows_any(spec, args).then_some(Access::READ),
    }
}

fn shows_any(spec: &Spec, args: Args<'_>) -> bool {
    if matches!(spec.name, "sort" | "sort_ro") {
        // BY and GET patterns build key names from the elements, so they can read any key.
        let is_option =
            |word: &[u8]| [&b"by"[..], b"get"].contains(&&word.to_ascii_lowercase()[..]);
        return (3..args.len()).any(|at| is_option(args.at(at - 1)) && args.at(at).contains(&b'*'));
    }
    let names = ["conflicts", "first", "last", "next", "previous", "range"];
    spec.name.strip_prefix("tombolo|").is_some_and(|name| names.contains(&name))
}

/// Positions of the keys among the words of a command.
pub(crate) fn positions(spec: &Spec, args: Args<'_>) -> impl Iterator<Item = usize> {
    // COMMAND lists the channels of pub/sub commands as keys, but key rules do not apply to them.
    let fixed = spec.key_positions(args.len()).filter(|_| spec.group != "pubsub");
    // Commands such as ZUNION state how many keys follow. The count may exceed the actual
    // arguments.
    let counted = spec.key_count_at().and_then(|at| {
        let count = usize::try_from(parse_i64(args.get(at)?)?).ok()?;
        Some(at + 1..args.len().min((at + 1).saturating_add(count)))
    });
    // An option of GEORADIUS and SORT may name a key for the result.
    let (options, words): (_, &[&[u8]]) = match spec.name {
        "sort" => (3..args.len(), &[b"store"]),
        "georadius" | "georadiusbymember" => (5..args.len(), &[b"store", b"storedist"]),
        _ => (0..0, &[]),
    };
    let is_store =
        move |at: &usize| words.iter().any(|word| args.at(*at - 1).eq_ignore_ascii_case(word));
    fixed.chain(counted.into_iter().flatten()).chain(options.filter(is_store))
}

#[cfg(test)]
mod tests {
    use super::{Access, needs, positions};
    use crate::resp::command::{named, tests::with_args};

    #[test]
    fn every_key_is_found() {
        let cases: &[(&str, &[usize])] = &[
            ("get k", &[1]),
            ("mset a 1 b 2", &[1, 3]),
            ("del a b c", &[1, 2, 3]),
            ("ping x", &[]),
            ("eval s 2 a b c", &[3, 4]),
            ("eval s 9 a b", &[3, 4]),
            ("eval s x a b", &[]),
            ("eval s -1 a b", &[]),
            ("publish a b", &[]),
            ("zunionstore d 2 a b weights 1 2", &[1, 3, 4]),
            ("blpop a b 0", &[1, 2]),
            ("bitop and d a b", &[2, 3, 4]),
            ("georadius k 1 2 3 km store d", &[1, 7]),
            ("sort k alpha store d", &[1, 4]),
            ("ssubscribe a b", &[]),
            ("object|encoding encoding k", &[2]),
            ("tombolo|siblings siblings k", &[2]),
            ("tombolo|resolve resolve t k delete", &[3]),
        ];
        for (line, expected) in cases {
            let spec = named(line.split(' ').next().unwrap().as_bytes()).unwrap();
            let found: Vec<usize> = with_args(line, |args| positions(spec, args).collect());
            assert_eq!(found, *expected, "{line}");
        }
    }

    #[test]
    fn each_key_needs_the_rights_of_its_command() {
        let of = |line: &str| {
            let spec = named(line.split(' ').next().unwrap().as_bytes()).unwrap();
            with_args(line, |args| needs(spec, args))
        };
        assert_eq!(of("get"), [Access::READ; 2]);
        assert_eq!(of("del"), [Access::WRITE; 2]);
        assert_eq!(of("getdel"), [Access::BOTH; 2]);
        assert_eq!(of("set k v ex 5"), [Access::WRITE; 2]);
        assert_eq!(of("set k v ex 5 GET"), [Access::BOTH; 2]);
        assert_eq!(of("copy"), [Access::READ, Access::WRITE]);
        assert!(Access::BOTH.includes(Access::WRITE) && Access::READ.includes(Access::NEITHER));
        assert!(!Access::READ.includes(Access::BOTH));
    }
}
