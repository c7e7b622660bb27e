use std::sync::LazyLock;

use super::CommandTable;
use crate::protocol::with_args;
use crate::spec::{
    ADMIN, Access, Category, Channels, Group, NO_AUTH, READ, Route, Run, Scope, Spec, Transfer,
};

/// A table with one entry of each kind that the server adds.
pub(crate) static TABLE: LazyLock<CommandTable> = LazyLock::new(|| {
    let command =
        |name, arity, flags, group| Spec::server(name, arity, flags, group, "", "A test.");
    CommandTable::new([
        command("auth", -2, NO_AUTH, Group::Connection),
        command("subscribe", -2, 0, Group::Pubsub).channels(Channels::All),
        command("psubscribe", -2, 0, Group::Pubsub).channels(Channels::Patterns),
        Spec::container("config", Group::Server, "Settings."),
        command("config|get", -3, ADMIN, Group::Server),
        command("config|set", -4, ADMIN, Group::Server),
        Spec::container("tombolo", Group::Server, "More.").listed_in(&[Category::Operate]),
        command("tombolo|first", 2, READ, Group::Server).needs_on_all(|_| Some(Access::READ)),
        command("tombolo|drop", 3, ADMIN, Group::Server).scope(|_| Scope::Named(2)),
    ])
});

pub(crate) fn named(name: &[u8]) -> Option<&'static Spec> {
    TABLE.named(name)
}

fn with_spec<R>(line: &str, with_spec: impl FnOnce(&Spec, crate::protocol::Args<'_>) -> R) -> R {
    with_args(line, |args| with_spec(TABLE.resolve(args).unwrap().unwrap(), args))
}

#[test]
fn every_command_is_found_in_any_case() {
    for spec in TABLE.all() {
        assert_eq!(spec.name, spec.name.to_ascii_lowercase());
        assert!(spec.arity != 0 && !spec.summary.is_empty());
        assert_eq!(TABLE.by_number(spec.number).unwrap().name, spec.name);
        assert_eq!(named(spec.name.as_bytes()).unwrap().name, spec.name);
        let line = spec.name.replace('|', " ").to_ascii_uppercase();
        assert_eq!(with_spec(&line, |found, _| found.name), spec.name);
    }
    assert!(matches!(named(b"config|set").unwrap().run, Run::Server(5)));
}

#[test]
fn unknown_names_are_not_found() {
    for name in ["", "ge", "gett", "swapdb", "a name that is far too long to be a command"] {
        assert!(TABLE.find(name.as_bytes()).is_none(), "{name}");
    }
    assert!(TABLE.by_number(u16::MAX).is_none());
}

#[test]
fn the_arity_is_checked() {
    let get = named(b"GET").unwrap();
    assert!(!get.accepts_arity(1) && get.accepts_arity(2) && !get.accepts_arity(3));
    let del = named(b"DEL").unwrap();
    assert!(!del.accepts_arity(1) && del.accepts_arity(2) && del.accepts_arity(3));
}

#[test]
fn a_spec_says_where_its_number_of_keys_stands() {
    for spec in TABLE.all() {
        let Some(index) = spec.usage.split(' ').position(|word| word == "numkeys") else {
            continue;
        };
        let value = if spec.usage.starts_with("numkeys key value") { " value" } else { "" };
        let line = format!("{} {}1 key{value}", spec.name, "x ".repeat(index));
        let last = with_spec(&line, |spec, args| spec.key_positions(args).last());
        assert_eq!(last, Some(index + 2), "{line}");
    }
}

#[test]
fn keys_are_movable_as_in_redis() {
    let is_movable = |name: &str| named(name.as_bytes()).unwrap().has_movable_keys();
    assert!(["zunionstore", "eval", "sort", "sort_ro", "georadius"].into_iter().all(is_movable));
    assert!(!["set", "blpop", "georadius_ro", "tombolo|first"].into_iter().any(is_movable));
}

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
        ("spublish a b", &[]),
        ("zunionstore d 2 a b weights 1 2", &[1, 3, 4]),
        ("blpop a b 0", &[1, 2]),
        ("bitop and d a b", &[2, 3, 4]),
        ("georadius k 1 2 3 km store d", &[1, 7]),
        ("sort k alpha store d", &[1, 4]),
        ("object encoding k", &[2]),
        ("xread count 1 streams a streams 0 0", &[4, 5]),
        ("xreadgroup group streams streams noack streams a >", &[6]),
        ("xread streams a b 0", &[]),
    ];
    for (line, expected) in cases {
        let found: Vec<usize> = with_spec(line, |spec, args| spec.key_positions(args).collect());
        assert_eq!(found, *expected, "{line}");
    }
}

#[test]
fn each_key_needs_the_permissions_of_its_command() {
    let of = |line| with_spec(line, Spec::access);
    assert_eq!(of("get"), [Access::READ; 2]);
    assert_eq!(of("del"), [Access::WRITE; 2]);
    assert_eq!(of("getdel"), [Access::BOTH; 2]);
    assert_eq!(of("set k v ex 5"), [Access::WRITE; 2]);
    assert_eq!(of("set k v ex 5 GET"), [Access::BOTH; 2]);
    assert_eq!(of("copy"), [Access::READ, Access::WRITE]);
    assert!(Access::BOTH.includes(Access::WRITE) && Access::READ.includes(Access::NEITHER));
    assert!(!Access::READ.includes(Access::BOTH));
}

#[test]
fn the_route_follows_from_the_arguments() {
    let transfer =
        |to, replaces, moves| Route::Transfer(Transfer { to, database: 3, replaces, moves });
    let cases = [
        ("get k", Route::Read),
        ("set k v", Route::Write),
        ("set k v ex 5", Route::Write),
        ("set k v nx", Route::Leader),
        ("incr k", Route::Leader),
        ("sort k", Route::Read),
        ("sort k store d", Route::Write),
        ("zadd k 1 a", Route::Write),
        ("zadd k gt 1 a", Route::Leader),
        ("restore k 0 x", Route::Leader),
        ("restore k 0 x replace", Route::Write),
        ("blpop k 0", Route::Leader),
        ("eval 'return 1' 0", Route::Leader),
        ("eval \"#!lua flags=no-writes\\nreturn 1\" 0", Route::Read),
        ("copy a b", Route::Leader),
        ("copy a b replace db 3", transfer(2, true, false)),
        ("move a 3", transfer(1, false, true)),
    ];
    for (line, expected) in cases {
        assert_eq!(with_spec(line, Spec::route), expected, "{line}");
    }
}

#[test]
fn a_blocking_command_names_the_keys_that_it_waits_for() {
    let parse = |line| {
        with_spec(line, |spec, args| Some(spec.wait(args).ok()?.map(|it| (it.keys, it.timeout))))
    };
    let wait = |line| parse(line).unwrap();
    let second = Some(std::time::Duration::from_secs(1));
    assert_eq!(wait("lpop a"), None);
    assert_eq!(wait("blpop a b 0"), Some((1..3, None)));
    assert_eq!(wait("blmove a b left left 1"), Some((1..2, second)));
    assert_eq!(wait("bzmpop 1 2 a b min"), Some((3..5, second)));
    assert_eq!(wait("xread streams a 0"), None);
    assert_eq!(wait("xread block 1000 streams a b 0 $"), Some((4..6, second)));
    assert_eq!(parse("blpop a -1"), None);
}

#[test]
fn categories_follow_from_the_spec_of_a_command() {
    let cases = [
        ("get", "read string fast"),
        ("set", "write string slow"),
        ("flushdb", "keyspace write slow dangerous"),
        ("blpop", "write list slow blocking"),
        ("config", "slow"),
        ("config|get", "admin slow dangerous"),
        ("eval", "slow scripting"),
        ("tombolo|first", "read slow"),
        ("tombolo|drop", "admin slow dangerous operate"),
    ];
    for (name, expected) in cases {
        let found: Vec<_> =
            named(name.as_bytes()).unwrap().categories().map(Category::name).collect();
        assert_eq!(found.join(" "), expected, "{name}");
    }
}

#[test]
fn a_name_that_differs_in_more_than_its_case_is_unknown() {
    let table = crate::command_table::CommandTable::new([]);
    for spec in table.commands() {
        let name = spec.name.as_bytes();
        assert_eq!(table.find(&name.to_ascii_uppercase()).map(|it| it.name), Some(spec.name));
        for at in 0..name.len() {
            let mut others = vec![[&name[..=at], &name[at..]].concat()];
            for bit in 0..8 {
                others.push([&name[..at], &[name[at] ^ 1 << bit], &name[at + 1..]].concat());
            }
            for other in others {
                let found = table.find(&other).map(|it| it.name.as_bytes());
                assert!(found.is_none_or(|found| found.eq_ignore_ascii_case(&other)), "{other:?}");
            }
        }
    }
}
