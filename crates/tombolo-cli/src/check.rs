//! `tombolo check`: finds insecure settings, and lists the risks of a running cluster.
//!
//! The command first checks the settings, as `tombolo serve` would get them. It prints who may use
//! each port ([`port_access`]) and what is insecure ([`weaknesses`]). For example, a secret of
//! eight characters is valid, but gets a warning. `tombolo serve` logs the same lines when it
//! starts.
//!
//! The command then connects to the node with those settings. If the node is running, it prints the
//! risks from the node's status, such as having only two voters.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::ExitCode;
use std::time::SystemTime;

use serde::Deserialize;
use tombolo_io::tls::{MutualTls, ServerTls};
use tombolo_node::status::{ClusterState, Risk, StrictStatus};
use tombolo_server::resp::acl::AclFile;

use crate::args::ServeArgs;
use crate::client::{Api, ApiError};
use crate::config::{Config, Sources};
use crate::exit::{Exit, status_of};
use crate::terminal::print_line;
use crate::usage_error::UsageError;

/// Length below which a secret counts as guessable. Passwords may be shorter, because they can only
/// be guessed over the network.
const MIN_SECRET_LENGTH: usize = 16;
const MIN_PASSWORD_LENGTH: usize = 12;

/// The configuration of the packaged service.
const PACKAGED_CONFIG: &str = "/etc/tombolo/tombolo.toml";

/// Runs `tombolo check`.
pub fn run(args: &ServeArgs) -> Exit {
    let given = Sources::of_process(None, &args.settings);
    let running_node = args.settings.http_alone().or_else(|| given.as_ref().ok()?.http_of_client());
    if let Some(address) = running_node.filter(|_| args.config.is_none()) {
        return Ok(print_result(&check_cluster(&Api::new(address))?));
    }
    let has_no_settings = args.config.is_none() && given.is_ok_and(|it| it.is_empty());
    let packaged = Some(Path::new(PACKAGED_CONFIG)).filter(|file| has_no_settings && file.exists());
    if packaged.is_some() {
        print_line(format!("checking the configuration of the service, {PACKAGED_CONFIG}:"));
    }
    let file = args.config.as_deref().or(packaged);
    let sources = Sources::of_process(file, &args.settings)?;
    let config = Config::new(&sources)?;
    sources.ignored_values(&config).iter().for_each(print_line);
    port_access(&config).iter().for_each(print_line);
    let mut warnings = weaknesses(&config);
    let has_credentials = !config.secrets.is_empty()
        || config.password.is_some()
        || config.discovery.iter().any(|source| has_password(source));
    let settings = file.filter(|_| has_credentials);
    let private = [
        settings,
        config.tls_key.as_deref(),
        config.link_key.as_deref(),
        config.acl_file.as_deref(),
    ];
    warnings.extend(private.into_iter().flatten().filter_map(readable_by_others));
    // The following errors would keep a node from starting, so they end the check.
    let unusable = |error| UsageError(format!("{error:#}"));
    if let Some(dir) = &config.data_dir {
        tombolo_node::check_data_dir(dir).map_err(|error| UsageError(error.to_string()))?;
    }
    warnings.extend(expiring_certificates(&config).map_err(unusable)?);
    if let Some(users) = users(&config).map_err(unusable)? {
        users.summary().for_each(print_line);
        warnings.extend(short_password(&users));
    }
    for weakness in &warnings {
        print_line(format!("warning: {weakness}"));
    }
    let mut problems = Vec::from_iter(count_of(warnings.len(), "security warning"));
    // It is no error if the node is not running, because settings are often checked before the
    // first start.
    match check_cluster(&Api::new(&config.http.to_string())) {
        Ok(of_cluster) => problems.extend(of_cluster),
        Err(ApiError::NoNode(why)) => {
            print_line(format!("only the settings were checked, not the cluster: {why}"));
            let risk = bootstrap_risk(&config).inspect(print_risk);
            problems.extend(count_of(risk.iter().count(), "risk"));
        }
        Err(ApiError::Refused(why)) => {
            print_line(format!("the node is running, but refused to report its risks: {why}"));
            problems.push("the cluster was not checked".to_owned());
        }
    }
    Ok(print_result(&problems))
}

/// Prints the summary line, and returns the exit status: 0 if there are no `problems`, otherwise 1.
fn print_result(problems: &[String]) -> ExitCode {
    match problems {
        [] => print_line("result: no problems found"),
        _ => print_line(format!("result: {}", problems.join("; "))),
    }
    status_of(problems.is_empty())
}

/// Returns, for example, "2 risks", or `None` for a count of 0.
fn count_of(count: usize, noun: &str) -> Option<String> {
    (count > 0).then(|| format!("{count} {noun}{}", if count == 1 { "" } else { "s" }))
}

/// The part of a node's status that is shown.
#[derive(Deserialize)]
struct StatusSummary {
    name: String,
    cluster: String,
    cluster_state: ClusterState,
    strict: Option<StrictStatus>,
    risks: Vec<Risk>,
    #[serde(default)]
    tables: Vec<TableSummary>,
}

/// The part of a table's status that is shown.
#[derive(Deserialize)]
struct TableSummary {
    name: String,
    missing_function: Option<String>,
}

/// Prints the faults and risks in a node's status. Returns their counts as texts, for the summary
/// line.
fn check_cluster(api: &Api) -> Result<Vec<String>, ApiError> {
    let report: StatusSummary = api.get("status")?;
    let StatusSummary { name, cluster, cluster_state, strict, risks, tables } = report;
    let incomplete_reason = match cluster_state {
        ClusterState::Joining => Some("has not joined its cluster; check again when it has joined"),
        ClusterState::Degraded | ClusterState::Split => {
            Some("cannot reach every node; check again when all nodes are up")
        }
        _ => None,
    };

    let mut faults = Vec::new();
    if strict.is_some_and(|group| group.has_fault()) {
        faults.push(format!("the strict tables have a fault on {name}: see `tombolo status`"));
    }
    if cluster_state == ClusterState::MergeBlocked {
        faults.push("a merge is blocked, so the nodes' data differs: see `tombolo status`".into());
    }
    for table in &tables {
        if let Some(alarm) = &table.missing_function {
            faults.push(format!("table {}: {alarm}", table.name));
        }
    }
    faults.iter().for_each(print_line);
    let found = count_of(risks.len(), "risk");
    // A node that sees only a part of the cluster cannot tell that there is no risk.
    if found.is_some() || incomplete_reason.is_none() {
        let found = found.as_deref().unwrap_or("no known risk");
        print_line(format!("cluster {cluster}, as {name} sees it: {found}"));
    }
    risks.iter().for_each(print_risk);
    let incomplete =
        incomplete_reason.map(|why| format!("the check is incomplete, because {name} {why}"));
    Ok(count_of(faults.len(), "fault").into_iter().chain(found).chain(incomplete).collect())
}

fn print_risk(risk: &Risk) {
    print_line(format!("risk: {}", risk.danger));
    print_line(format!(" fix: {}", risk.remedy));
}

/// Returns the risk of using discovery without `--expect`. A running node reports this risk too,
/// but by then it may already have bootstrapped a second cluster.
fn bootstrap_risk(config: &Config) -> Option<Risk> {
    let lacks_expect = !config.discovery.is_empty()
        && config.expect.is_none()
        && config.bootstrap_timeout.is_some();
    lacks_expect.then(|| Risk {
        name: "no_expect".to_owned(),
        danger: "Discovery is used without --expect. If this node finds no other node when it \
                 starts, it bootstraps a second cluster, whose writes can be lost when the two \
                 clusters merge."
            .to_owned(),
        remedy: "Set --expect to the number of nodes.".to_owned(),
    })
}

/// Reads the ACL file.
///
/// # Errors
///
/// If the file is invalid, or would admit other machines without a password.
pub fn users(config: &Config) -> anyhow::Result<Option<AclFile>> {
    let Some(path) = &config.acl_file else { return Ok(None) };
    let file = AclFile::open(path)?;
    let needs_password = config.password.is_some() || file.default_needs_password();
    anyhow::ensure!(
        needs_password || config.insecure || config.resp.ip().is_loopback(),
        "--resp: anyone who reaches {} could read and write as the user `default`. Give that user \
         a password in {}, turn the user off there, or set --password",
        config.resp,
        path.display()
    );
    Ok(Some(file))
}

/// Returns a line for each port that says who can use the port, and with which permissions.
pub fn port_access(config: &Config) -> Vec<String> {
    let is_outside = |address: SocketAddr| !address.ip().is_loopback();
    let password = config.password.is_some();
    let has_users = config.acl_file.is_some();
    let tls = |address| match (config.tls_cert.is_some(), is_outside(address)) {
        (true, true) => "; other machines must use TLS",
        (true, false) => "; TLS is optional",
        (false, _) => "",
    };
    let redis = match (is_outside(config.resp), password) {
        _ if has_users => "access according to each user's ACL permissions",
        (true, true) => "full access with the password",
        (true, false) => "full access for everyone, without a password",
        (false, true) => "full access with the password, only from this machine",
        (false, false) => "full access, only from this machine",
    };
    let http = match (is_outside(config.http), password) {
        (false, _) if has_users => {
            "access according to each user's ACL permissions; the user `default` needs no \
             password"
        }
        (false, _) => "full access, only from this machine",
        (true, false) if config.insecure && !has_users => {
            "full access for everyone, without a password"
        }
        (true, _) if has_users => {
            "/health, /ready and /metrics are open; the rest follows each user's ACL permissions"
        }
        (true, true) => "/health, /ready and /metrics are open; the rest needs the password",
        (true, false) => "/health, /ready and /metrics are open; the rest is only for this machine",
    };
    let nodes = match (config.link_cert.is_some(), config.secrets.is_empty(), config.plain_links) {
        _ if config.accept_no_secret => {
            "may also join without the cluster secret, and such links are unencrypted"
        }
        (true, true, _) => "join with a certificate, over TLS",
        (true, false, _) => "join with a certificate or the secret",
        (false, true, _) => "join without a secret, unencrypted",
        (false, false, true) => {
            "join with the cluster secret; a link is unencrypted if both nodes set --plain-links"
        }
        (false, false, false) => "join with the secret, encrypted",
    };
    let mut port_access = vec![
        format!("Redis clients on {}: {redis}{}", config.resp, tls(config.resp)),
        format!("HTTP on {}: {http}{}", config.http, tls(config.http)),
        format!("other nodes on {}: {nodes}", config.listen),
    ];
    port_access.extend(config.sentinel.map(|address| {
        format!(
            "Sentinel clients on {address}: every Redis user may read the addresses of the \
             nodes{}",
            tls(address)
        )
    }));
    port_access
}

/// Lists the settings that give or could give unauthorised access, each with its remedy.
pub fn weaknesses(config: &Config) -> Vec<String> {
    let mut warnings = Vec::new();
    let mut note = |applies: bool, text: &str| warnings.extend(applies.then(|| text.to_owned()));
    // Addresses on the loopback interface can only be reached from this machine.
    let is_outside = |address: SocketAddr| !address.ip().is_loopback();
    let clients = is_outside(config.resp)
        || is_outside(config.http)
        || config.sentinel.is_some_and(is_outside);
    let nodes = is_outside(config.listen);
    let is_secret = |flag: &str| matches!(flag.split('=').next(), Some("--password" | "--secret"));
    note(
        std::env::args_os().any(|word| word.to_str().is_some_and(is_secret)),
        "--password or --secret is on the command line, which every user of this machine can read. \
         Use the configuration file, or TOMBOLO_PASSWORD and TOMBOLO_SECRET",
    );
    note(
        std::env::args_os().any(|word| word.to_str().is_some_and(has_password)),
        "the password of a database is on the command line, which every user of this machine can \
         read. Use the configuration file, or TOMBOLO_DISCOVERY",
    );
    note(
        config.insecure,
        "--insecure: whoever reaches this node's ports can read, write and join. Set --password \
         and --secret instead",
    );
    note(
        config.secrets.iter().any(|secret| is_guessable(secret, MIN_SECRET_LENGTH)),
        "a secret has fewer than 16 characters, or too few different characters, and could be \
         guessed. Generate a strong one with `tombolo secret`",
    );
    note(
        config.password.as_ref().is_some_and(|password| config.secrets.contains(password)),
        "the password is also the secret, so every client can join as a node. Generate a separate \
         cluster secret with `tombolo secret`",
    );
    let short = |password: &String| is_guessable(password, MIN_PASSWORD_LENGTH);
    note(
        clients && config.password.as_ref().is_some_and(short),
        "the password has fewer than 12 characters, or too few different characters. Generate a \
         strong one with `tombolo secret`",
    );
    note(
        nodes && config.accept_no_secret,
        "anyone who reaches the port for nodes can join: once every node has a secret, start this \
         one without --accept-no-secret",
    );
    note(
        nodes && config.plain_links && !config.secrets.is_empty(),
        "--plain-links: whoever can change the traffic between nodes can write any record. Remove \
         this flag to encrypt the links",
    );
    note(
        clients && config.tls_cert.is_none() && !config.private_network,
        "passwords and data of clients on other machines are sent unencrypted. Set --tls-cert and \
         --tls-key (`tombolo certs` creates the files), or set --private-network if nobody else \
         can read the network",
    );
    note(
        is_outside(config.http) && config.fault_injection,
        "--fault-injection: whoever has the password can cut this node's links. Remove this flag \
         in production",
    );
    warnings
}

/// Returns true if a secret is shorter than `length`, or repeats a few characters.
fn is_guessable(secret: &str, length: usize) -> bool {
    secret.len() < length || secret.chars().collect::<BTreeSet<_>>().len() < 6
}

/// Returns true if a text has a URL with a password.
fn has_password(text: &str) -> bool {
    let Some((_, rest)) = text.split_once("://") else { return false };
    rest.split_once('@').is_some_and(|(user, _)| user.contains(':')) || rest.contains("password=")
}

/// Returns a warning if the ACL file has a short password in plain text.
fn short_password(file: &AclFile) -> Option<String> {
    (file.shortest_password()? < MIN_PASSWORD_LENGTH).then(|| {
        format!(
            "a password in the ACL file has fewer than {MIN_PASSWORD_LENGTH} characters: `tombolo \
             secret` prints a strong one"
        )
    })
}

/// Returns a warning if other users of the machine can read a file.
fn readable_by_others(file: &Path) -> Option<String> {
    let mode = std::fs::metadata(file).ok()?.permissions().mode();
    let file = file.display();
    // 0o044 are the read permissions of the group and of all other users.
    (mode & 0o044 != 0).then(|| format!("other users can read {file}: run `chmod 600 {file}`"))
}

/// Lists the certificates that expire soon. Fails if one is unusable.
fn expiring_certificates(config: &Config) -> anyhow::Result<Vec<String>> {
    let clients = config.tls_cert.as_deref().zip(config.tls_key.as_deref());
    let clients =
        clients.map(|(file, key)| ("clients", ServerTls::open(file, key).map(|it| it.expiries())));
    let nodes = config.link_cert.as_deref().zip(config.link_key.as_deref());
    let nodes = nodes
        .zip(config.link_ca.as_deref())
        .map(|((file, key), ca)| ("nodes", MutualTls::open(file, key, ca).map(|it| it.expiries())));
    let now = SystemTime::now();
    let mut warnings = Vec::new();
    for (shown_to, opened) in clients.into_iter().chain(nodes) {
        let all = tombolo_io::tls::certificate_statuses(shown_to, opened?);
        warnings.extend(all.iter().filter_map(|it| tombolo_io::tls::expiry_warning(it, now)));
    }
    Ok(warnings)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Flags;

    fn config<const N: usize>(flags: [(&'static str, &str); N]) -> Config {
        Config::new(&Sources::collect(None, &Flags::from(flags), |_| None).unwrap()).unwrap()
    }

    #[test]
    fn a_node_on_the_loopback_interface_has_no_weakness() {
        assert_eq!(weaknesses(&config([])), [""; 0]);
    }

    #[test]
    fn each_weakness_is_named_with_its_remedy() {
        let outside = [
            ("resp", "10.0.0.1:7379"),
            ("listen", "10.0.0.1:7381"),
            ("password", "hunter2"),
            ("secret", "hunter2"),
            ("plain-links", "true"),
        ];
        let warnings = weaknesses(&config(outside)).join("\n");
        for word in ["tombolo secret", "password has", "--plain-links", "--tls-cert"] {
            assert!(warnings.contains(word), "{word}: {warnings}");
        }
        assert!(!warnings.contains("hunter2"));
        let [redis, http, nodes] = <[String; 3]>::try_from(port_access(&config(outside))).unwrap();
        assert!(redis.ends_with("full access with the password"), "{redis}");
        assert!(http.ends_with("full access, only from this machine"), "{http}");
        assert!(nodes.contains("unencrypted if both"), "{nodes}");
    }

    #[test]
    fn an_acl_file_must_not_let_everybody_in() {
        let path = std::env::temp_dir().join(format!("tombolo-check-{}.acl", std::process::id()));
        let config = config([("resp", "10.0.0.1:7379"), ("acl-file", path.to_str().unwrap())]);
        let with = |text| {
            std::fs::write(&path, text).unwrap();
            users(&config)
        };
        let refusal = with("user app on nopass +get").unwrap_err().to_string();
        assert!(refusal.contains("10.0.0.1:7379 could read and write as the user `default`"));
        let users = with("user default off\nuser app on >secret ~* +get").unwrap().unwrap();
        let summary: Vec<_> = users.summary().collect();
        assert_eq!(summary, ["user app: ~* resetchannels -@all +get", "user default: off"]);
        std::fs::remove_file(&path).unwrap();
    }
}
