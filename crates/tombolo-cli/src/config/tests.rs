use std::path::Path;
use std::time::Duration;

use tombolo_node::Ack;

use super::*;

/// Builds a configuration from flags, variables and the text of a file.
fn config(flags: Flags, variables: &[(&str, &str)], file: Option<&str>) -> Result<Config, String> {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("node.toml");
    let config = file.map(|text| {
        std::fs::write(&path, text).unwrap();
        path.clone()
    });
    let variable = |name: &str| {
        let mut found = variables.iter().filter(|(key, _)| *key == name);
        found.next().map(|(_, value)| (*value).to_owned())
    };
    let sources = Sources::collect(config.as_deref(), &flags, variable);
    let folder_name = folder.path().display().to_string() + "/";
    sources
        .and_then(|sources| Config::new(&sources))
        .map_err(|error| error.to_string().replace(&folder_name, ""))
}

#[test]
fn defaults_apply_without_any_value() {
    let config = config(Flags::default(), &[], None).unwrap();
    assert_eq!(config.resp.to_string(), "127.0.0.1:7379");
    assert_eq!(config.http.to_string(), "127.0.0.1:7380");
    assert_eq!(config.listen.to_string(), "127.0.0.1:7381");
    assert_eq!(config.cluster_names, ["tombolo"]);
    assert_eq!(config.ack, Ack::All);
    assert_eq!(config.ack_timeout, Duration::from_secs(5));
    assert_eq!((config.name, config.secrets, config.fault_injection), (None, vec![], false));
}

#[test]
fn flags_override_variables_and_variables_override_the_file() {
    let file = "name = 'file'\ncluster-name = 'file'\nlog = 'debug'\nack = 2";
    let variables = [("TOMBOLO_NAME", "variable"), ("TOMBOLO_CLUSTER_NAME", "variable")];
    let config = config(Flags::from([("name", "flag")]), &variables, Some(file)).unwrap();
    assert_eq!(config.name.as_deref(), Some("flag"));
    assert_eq!(config.cluster_names, ["variable"]);
    assert_eq!(config.ack, Ack::Count(2));
    assert_eq!(config.log.to_string(), "debug");
}

#[test]
fn the_data_directory_is_also_called_snapshot_dir() {
    let dir = |variables: &[(&str, &str)], file| {
        config(Flags::default(), variables, file).unwrap().data_dir.unwrap()
    };
    assert_eq!(dir(&[], Some("snapshot_dir = 'a'")), Path::new("a"));
    assert_eq!(dir(&[("TOMBOLO_SNAPSHOT_DIR", "b")], Some("data-dir = 'a'")), Path::new("b"));
    let both = [("TOMBOLO_SNAPSHOT_DIR", "b"), ("TOMBOLO_DATA_DIR", "c")];
    assert_eq!(dir(&both, None), Path::new("c"));
}

#[test]
fn strict_databases_need_a_data_directory_somewhere_and_do_not_evict() {
    let strict = |file| config(Flags::from([("consistency", "strict")]), &[], Some(file));
    assert!(strict("").unwrap_err().ends_with("Add --data-dir DIR"));
    assert!(strict("data-dir = 'a'").is_ok() && strict("join = 'a:1'").is_ok());
    let error = strict("data-dir = 'a'\nmaxmemory-policy = 'allkeys-lru'").unwrap_err();
    assert!(error.contains("do not evict"), "{error}");
}

#[test]
fn debug_output_contains_no_secret() {
    let flags = Flags::from([("secret", "treasure"), ("password", "treasure")]);
    let sources = Sources::collect(None, &flags, |_| None).unwrap();
    let printed = format!("{flags:?} {sources:?} {:?}", Config::new(&sources).unwrap());
    assert!(!printed.contains("treasure"), "{printed}");
}

#[test]
fn an_empty_variable_counts_as_unset() {
    let config = config(Flags::default(), &[("TOMBOLO_SECRET", "")], None).unwrap();
    assert!(config.secrets.is_empty());
}

#[test]
fn several_secrets_are_taken_from_anywhere_and_none_is_cut_at_a_comma() {
    let expected = ["new,er", "old"];
    let flags = Flags::from(expected.map(|secret| ("secret", secret)));
    let variables = [("TOMBOLO_SECRET", "new,er"), ("TOMBOLO_SECRET_2", "old")];
    let file = "secret = ['new,er', 'old']";
    assert_eq!(config(flags, &[], None).unwrap().secrets, expected);
    assert_eq!(config(Flags::default(), &variables, None).unwrap().secrets, expected);
    assert_eq!(config(Flags::default(), &[], Some(file)).unwrap().secrets, expected);
    let one = config(Flags::default(), &[], Some("secret = 'new,er'")).unwrap();
    assert_eq!(one.secrets, ["new,er"]);
    for wrong in ["secret = []", "secret = ['new', '']"] {
        let error = config(Flags::default(), &[], Some(wrong)).unwrap_err();
        assert!(error.contains("a string that is not empty"), "{error}");
    }
}

#[test]
fn several_cluster_names_are_taken_from_anywhere() {
    let expected = ["shop", "tombolo"];
    let repeated = Flags::from(expected.map(|name| ("cluster-name", name)));
    let joined = Flags::from([("cluster-name", "shop,tombolo")]);
    let variables = [("TOMBOLO_CLUSTER_NAME", "shop, tombolo")];
    let file = "cluster_name = ['shop', 'tombolo']";
    assert_eq!(config(repeated, &[], None).unwrap().cluster_names, expected);
    assert_eq!(config(joined, &[], None).unwrap().cluster_names, expected);
    let by_variable = config(Flags::default(), &variables, None).unwrap();
    assert_eq!(by_variable.cluster_names, expected);
    let by_file = config(Flags::default(), &[], Some(file)).unwrap();
    assert_eq!(by_file.cluster_names, expected);
}

#[test]
fn a_file_takes_dashes_underscores_and_lists() {
    let file = "ack_timeout = '250ms'\nmax-drift = '2m'\njoin = ['a:1', '[::1]:2']\n\
                fault-injection = true";
    let config = config(Flags::default(), &[], Some(file)).unwrap();
    assert_eq!(config.ack_timeout, Duration::from_millis(250));
    assert_eq!(config.max_drift, Duration::from_secs(120));
    assert_eq!(config.join, ["a:1", "[::1]:2"]);
    assert!(config.fault_injection);
}

#[test]
fn the_file_may_be_named_by_a_variable() {
    let variables = [("TOMBOLO_CONFIG", "/no/such/file.toml")];
    let error = config(Flags::default(), &variables, None).unwrap_err();
    assert!(error.starts_with("--config: cannot read /no/such/file.toml: "), "{error}");
}

#[test]
fn an_error_names_the_source_of_the_value() {
    let expected = "`7379` is not valid. Expected IP:PORT, such as";
    let error = |args, variables: &[_], file| config(args, variables, file).unwrap_err();
    let by_flag = error(Flags::from([("resp", "7379")]), &[], None);
    assert!(by_flag.starts_with(&format!("--resp: {expected}")), "{by_flag}");
    let by_variable = error(Flags::default(), &[("TOMBOLO_RESP", "7379")], None);
    assert!(by_variable.starts_with(&format!("TOMBOLO_RESP: {expected}")), "{by_variable}");
    let by_file = error(Flags::default(), &[], Some("resp = 7379"));
    assert!(by_file.starts_with(&format!("`resp` in node.toml: {expected}")), "{by_file}");
}

#[test]
fn an_invalid_value_is_refused_with_a_description_of_valid_ones() {
    for (variable, wrong, accepted) in [
        ("TOMBOLO_NAME", "a b", value::NAME.accepted),
        ("TOMBOLO_CLUSTER_NAME", "ü", value::NAMES.accepted),
        ("TOMBOLO_CLUSTER_NAME", "a,,b", value::NAMES.accepted),
        ("TOMBOLO_LISTEN", "example.org:1", value::SOCKET.accepted),
        ("TOMBOLO_ADVERTISE", "10.0.0.1", value::HOST_PORT.accepted),
        ("TOMBOLO_JOIN", "a:1,b", value::SEEDS.accepted),
        ("TOMBOLO_CONSISTENCY", "quorum", value::CONSISTENCY.accepted),
        ("TOMBOLO_ACK", "0", value::ACK.accepted),
        ("TOMBOLO_ACK", "some", value::ACK.accepted),
        ("TOMBOLO_ACK_TIMEOUT", "5", value::DURATION.accepted),
        ("TOMBOLO_MAX_DRIFT", "0s", value::DURATION.accepted),
        ("TOMBOLO_SYNC_RATE", "fast", value::RATE.accepted),
        ("TOMBOLO_SYNC_RATE", "0MB", value::RATE.accepted),
        ("TOMBOLO_SYNC_RATE", "1.5MB", value::RATE.accepted),
        ("TOMBOLO_SYNC_RATE", "50MB/min", value::RATE.accepted),
        ("TOMBOLO_CONFLICT_LOG_BYTES", "-1", value::SIZE.accepted),
        ("TOMBOLO_CONFLICT_LOG_BYTES", "99999999999999999999", value::SIZE.accepted),
        ("TOMBOLO_CONFLICT_LOG_BYTES", "1MB/s", value::SIZE.accepted),
        ("TOMBOLO_DATA_DIR", "~/tombolo", value::DIRECTORY.accepted),
        ("TOMBOLO_ACL_FILE", "~/users.acl", value::FILE.accepted),
        ("TOMBOLO_FAULT_INJECTION", "yes", value::BOOLEAN.accepted),
        ("TOMBOLO_LOG", "inof", value::FILTER.accepted),
        ("TOMBOLO_LOG", "tombolo=loud", value::FILTER.accepted),
    ] {
        let error = config(Flags::default(), &[(variable, wrong)], None).unwrap_err();
        let expected = format!("{variable}: `{wrong}` is not valid. Expected {accepted}");
        assert_eq!(error, expected);
    }
}

#[test]
fn bytes_are_taken_with_units() {
    let variables = [("TOMBOLO_SYNC_RATE", "50MB"), ("TOMBOLO_CONFLICT_LOG_BYTES", "4MiB")];
    let from_variables = config(Flags::default(), &variables, None).unwrap();
    assert_eq!(from_variables.sync_rate, Some(50_000_000));
    assert_eq!(from_variables.conflict_log_bytes, 4 << 20);
    let file = "sync_rate = '2 KiB/s'\nconflict-log-bytes = 65536";
    let from_file = config(Flags::default(), &[], Some(file)).unwrap();
    assert_eq!((from_file.sync_rate, from_file.conflict_log_bytes), (Some(2_048), 65_536));
    let unset = config(Flags::default(), &[], None).unwrap();
    assert_eq!((unset.sync_rate, unset.conflict_log_bytes), (None, 1 << 20));
}

#[test]
fn limits_of_redis_clients_are_read() {
    let file = "max-clients = 50\nidle-timeout = '5m'\nmax-reply = '1MiB'";
    let given = config(Flags::default(), &[], Some(file)).unwrap();
    assert_eq!((given.max_clients, given.max_reply), (50, 1 << 20));
    assert_eq!(given.idle_timeout, Some(Duration::from_secs(300)));
    let never = config(Flags::default(), &[("TOMBOLO_IDLE_TIMEOUT", "never")], None).unwrap();
    assert_eq!(never.idle_timeout, None);
    assert!(config(Flags::default(), &[("TOMBOLO_MAX_CLIENTS", "0")], None).is_err());
}

#[test]
fn discovery_takes_several_sources() {
    let variables =
        [("TOMBOLO_DISCOVERY", "file:nodes"), ("TOMBOLO_DISCOVERY_2", "dns:nodes.example:7381")];
    let given = config(Flags::default(), &variables, None).unwrap();
    assert_eq!(given.discovery, ["file:nodes", "dns:nodes.example:7381"]);
    let file = "discovery = ['postgres://me@db/shop', 'dns:_tombolo._tcp.example']";
    assert_eq!(config(Flags::default(), &[], Some(file)).unwrap().discovery.len(), 2);
    let error = config(Flags::from([("discovery", "consul:x")]), &[], None).unwrap_err();
    assert!(error.contains("file:PATH") && error.contains("postgres://"), "{error}");
    let wrong = "postgres://me:geheim@db/shop?sslmode=verify-ca";
    let error = config(Flags::from([("discovery", wrong)]), &[], None).unwrap_err();
    assert!(error.starts_with("--discovery: sslmode must be disable"), "{error}");
    assert!(!error.contains("geheim"), "{error}");
}

#[test]
fn a_secret_does_not_appear_in_errors() {
    let error = config(Flags::from([("secret", "")]), &[], None).unwrap_err();
    assert!(error.starts_with("--secret: the given value is not valid"), "{error}");
    let misplaced = Flags::from([("join", "postgres://user:hunter2@host/db")]);
    let error = config(misplaced, &[], None).unwrap_err();
    assert!(!error.contains("hunter2"), "{error}");
}

#[test]
fn an_unknown_key_is_named_with_the_similar_one() {
    let error = config(Flags::default(), &[], Some("lisen = 'x'")).unwrap_err();
    assert_eq!(error, "node.toml: there is no key `lisen`. Did you mean listen?");
    let error = config(Flags::default(), &[], Some("maxmemory = '1gb'")).unwrap_err();
    assert_eq!(error, "node.toml: there is no key `maxmemory`. Did you mean max-memory?");
}

#[test]
fn only_a_near_miss_counts_as_a_misspelt_variable() {
    let intended = |name: &str| settings::intended_variable(&format!("TOMBOLO_{name}"));
    for (typed, meant) in [("DATADIR", "DATA_DIR"), ("JION", "JOIN"), ("PASWORD", "PASSWORD")] {
        assert_eq!(intended(typed), Some(format!("TOMBOLO_{meant}")));
    }
    let known = ["DATA_DIR", "SNAPSHOT_DIR", "SECRET_2", "CONFIG", "CA", "USER"];
    let of_kubernetes = ["PORT", "SERVICE_HOST", "SERVICE_PORT_RESP", "PORT_7379_TCP", "HTTP_PORT"];
    for name in known.into_iter().chain(of_kubernetes) {
        assert_eq!(intended(name), None, "{name}");
    }
}

#[test]
fn an_invalid_file_is_refused() {
    let read = |text| settings::read_text(text, Path::new("f")).unwrap_err().to_string();
    assert!(read("name =").starts_with("--config: f is not TOML: line 1: "));
    // The file may have secrets, and the error ends up in logs.
    let error = read("name = 'n1'\nsecret = hunter2");
    assert!(error.contains("line 2: ") && !error.contains("hunter"), "{error}");
    assert!(read("name = 1.5").starts_with("`name` in f: the value must be"));
    assert!(read("ack-timeout = '1s'\nack_timeout = '2s'").contains("is given twice"));
}

#[test]
fn a_wildcard_address_needs_an_address_to_advertise() {
    let listen = ("listen", "0.0.0.0:7381");
    let closed = ("insecure", "true");
    let error = config(Flags::from([listen, closed]), &[], None).unwrap_err();
    assert!(error.starts_with("--listen: 0.0.0.0:7381 is every address"), "{error}");
    let advertised = Flags::from([listen, closed, ("advertise", "node-1:7381")]);
    assert!(config(advertised, &[], None).is_ok());
}

#[test]
fn other_machines_are_served_only_with_credentials() {
    let refused = |flags: &[_; 2]| config(Flags::from(*flags), &[], None).unwrap_err();
    let none = ("name", "n1");
    let error = refused(&[("resp", "10.0.0.1:7379"), none]);
    assert!(error.contains("10.0.0.1:7379") && error.contains("Set --password"), "{error}");
    let error = refused(&[("listen", "[fd00::1]:7381"), ("password", "x")]);
    assert!(error.contains("Set --secret, or add --insecure"), "{error}");
    for credential in [("password", "x"), ("insecure", "true")] {
        let flags = Flags::from([("resp", "10.0.0.1:7379"), credential]);
        assert!(config(flags, &[], None).is_ok());
    }
}

#[test]
fn two_servers_cannot_share_an_address() {
    let error = config(Flags::from([("resp", "localhost:7380")]), &[], None).unwrap_err();
    assert_eq!(error, "--resp and --http are both 127.0.0.1:7380. Give each its own port");
}

#[test]
fn every_setting_has_a_row_in_the_documentation() {
    let page = include_str!("../../docs/configuration.md");
    let table = page.split_once("| key | default | what it says |").unwrap().1;
    let rows = table.lines().skip(2).take_while(|line| line.starts_with("| `"));
    let rows: Vec<(&str, &str)> = rows
        .map(|row| {
            let mut cells = row.split(" | ").map(|cell| cell.trim_matches(['|', ' ', '`']));
            (cells.next().unwrap(), cells.next().unwrap())
        })
        .collect();
    let documented: Vec<&str> = rows.iter().map(|(name, _)| *name).collect();
    let settings: Vec<&str> = SETTINGS.iter().map(|setting| setting.name).collect();
    assert_eq!(documented, settings);
    for (setting, (_, default)) in SETTINGS.iter().zip(rows) {
        assert_eq!(setting.default.unwrap_or(default), default, "{}", setting.name);
    }
}

#[test]
fn an_overridden_setting_is_reported_without_its_value() {
    let config = config(Flags::default(), &[], None).unwrap();
    for Setting { name, .. } in SETTINGS {
        let variable = settings::variable_of(name);
        let is_named = |flag| {
            let value = |requested: &str| (requested == variable).then(|| "one".to_owned());
            let sources = Sources::collect(None, &[(*name, flag)].into(), value).unwrap();
            let line = format!("{variable} is ignored: --{name} overrides it");
            sources.ignored_values(&config).contains(&line)
        };
        assert!(is_named("two") && !is_named("one"), "{name}");
    }
}

#[test]
fn tables_are_the_same_in_a_file_a_variable_and_flags() {
    let rooms = "rooms kind=bag policy=last_version(/v,per=/id) owner_down=hide index=4";
    let codes = "a.codes ttl=5m max_memory=100000000";
    let file = "ack = 2\n[tables.'a.codes']\nttl = '5m'\nmax-memory = 100000000\n\
                [tables.rooms]\nkind = 'bag'\npolicy = 'last_version(/v,per=/id)'\n\
                owner_down = 'hide'\nindex = 4";
    let specs = |config: Result<Config, String>| config.unwrap().table_specs().unwrap();
    let of_file = specs(config(Flags::default(), &[], Some(file)));
    let variable = format!("{codes}; {rooms};");
    assert_eq!(specs(config(Flags::default(), &[("TOMBOLO_TABLES", &variable)], None)), of_file);
    assert_eq!(specs(config([("tables", codes), ("tables", rooms)].into(), &[], None)), of_file);
    let [codes, rooms] = &of_file[..] else { panic!("{of_file:?}") };
    assert_eq!(codes.config().ttl, Some(Duration::from_secs(300)));
    assert_eq!(codes.config().max_memory, Some(100_000_000));
    assert_eq!((rooms.name(), rooms.number()), ("rooms", Some(4)));
    let text = "kind=bag policy=last_version(/v,per=/id) owner_down=hide";
    assert_eq!(rooms.config().to_string(), text);
}

#[test]
fn a_mistake_in_the_tables_is_named_with_its_source() {
    let cases = [
        ("tables = 'a kind=list'", "table a: \"list\" is not a kind"),
        ("tables = 'a colour=red'", "no option `colour`"),
        ("tables = 'a:ttl=5m'", "`a:ttl=5m` is not a table name. Write the table's name, and"),
        ("tables = 'a b'", "Put a `;` between"),
        ("tables = 'a index=1 index=2'", "given twice"),
        ("tables = 'a; a'", "configured twice"),
        ("tables = 'a index=3; b index=3'", "a has the index 3 too"),
        ("tables = 'a index=0'", "from 1 to 15"),
        ("tables = 'a ttl=5'", "`ttl=5` is not valid"),
        ("tables = 'a kind=bag consistency=ordered'", "cannot be combined"),
        ("tables = 'db4'", "reserved for a built-in table"),
        ("tables = 'tombolo:users'", "reserved for a built-in table"),
        ("tables = 'a consistency=strict'", "Add --data-dir"),
        ("data-dir = 'd'\nstrict-databases = '3'\ntables = 'a index=3'", "consistency=strict"),
        ("[tables.a.b]\nindex = 1", "needs quotes"),
        ("[tables]\nack = 2", "above the first"),
        ("[tables.a]\nkind = 'bag; b'", "without spaces"),
    ];
    for (file, part) in cases {
        let error = config(Flags::default(), &[], Some(file)).unwrap_err();
        assert!(error.starts_with("`tables` in node.toml: ") && error.contains(part), "{error}");
    }
}

#[test]
fn every_setting_is_under_one_heading_of_the_help() {
    let mut grouped =
        Vec::from_iter(settings::HELP_GROUPS.iter().flat_map(|(_, names)| names.split(' ')));
    let mut all = Vec::from_iter(SETTINGS.iter().map(|setting| setting.name));
    grouped.sort_unstable();
    all.sort_unstable();
    assert_eq!(grouped, all);
}

#[test]
fn former_names_work_as_flags_variables_and_keys_but_are_not_in_the_help() {
    use clap::{Args, FromArgMatches};

    type Check = fn(&Config) -> bool;
    let cases: [(&str, &str, Check); 6] = [
        ("begin", "true", |it| it.bootstrap),
        ("begin-after", "7s", |it| it.bootstrap_timeout == Some(Duration::from_secs(7))),
        ("silence-timeout", "7s", |it| it.node_timeout == Duration::from_secs(7)),
        ("ledger-bytes", "7KiB", |it| it.conflict_log_bytes == 7 << 10),
        ("drills", "true", |it| it.fault_injection),
        ("snapshot-dir", "old", |it| it.data_dir.as_deref() == Some(Path::new("old"))),
    ];
    let command = || Flags::augment_args(clap::Command::new("serve"));
    let help = command().render_long_help().to_string();
    for (old, value, is_set) in cases {
        assert!(!is_set(&config(Flags::default(), &[], None).unwrap()), "{old}");
        let matches = command().try_get_matches_from(["serve", &format!("--{old}={value}")]);
        let flags = Flags::from_arg_matches(&matches.unwrap()).unwrap();
        let variable = settings::variable_of(old);
        for given in [
            config(flags, &[], None),
            config(Flags::default(), &[(&variable, value)], None),
            config(Flags::default(), &[], Some(&format!("{old} = '{value}'"))),
        ] {
            assert!(is_set(&given.unwrap()), "{old}");
        }
        assert!(!help.contains(&format!("--{old}")), "{old}");
    }
}

#[test]
fn former_values_of_table_options_are_read_and_printed_with_their_new_names() {
    let flags = Flags::from([("tables", "a merge=hold; b policy=yield_island")]);
    let specs = config(flags, &[], None).unwrap().table_specs().unwrap();
    assert!(specs[0].config().to_string().contains("merge=manual"));
    assert!(specs[1].config().to_string().contains("policy=larger_side_wins"));
}
