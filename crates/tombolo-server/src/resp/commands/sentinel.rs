//! `SENTINEL`, and the commands that reply differently on the Sentinel port.
//!
//! A client library that supports Redis Sentinel first connects to the Sentinel port of any node,
//! and sends `SENTINEL GET-MASTER-ADDR-BY-NAME shop`. It then connects to the address in the reply.
//! `resp::failover` chooses that master. The handlers here report the choice, in the formats that
//! client libraries expect.
//!
//! Invariant: the Sentinel port gives no access to data. [`check_on_sentinel`] refuses every
//! command except `SENTINEL` and those in [`OTHER_SENTINEL_COMMANDS`].

use std::fmt::Write as _;

use tombolo_redis::REDIS_VERSION;
use tombolo_redis::protocol::{Args, Failure, ReplyBuffer, quoted};
use tombolo_redis::spec::{CommandResult, Group, Spec, WHILE_JOINING};

use super::entry::{CommandEntry, help, now};
use crate::resp::failover::{Address, Sentinel, SentinelCandidate};
use crate::resp::session::Session;

#[rustfmt::skip]
pub(super) const COMMANDS: &[CommandEntry] = &[
    help(Spec::container("sentinel", Group::Server,
        "Tells Sentinel clients which node is the master. Available only on the Sentinel port.")),
    now(address, Spec::server("sentinel|get-master-addr-by-name", 3, WHILE_JOINING, Group::Server,
        "master-name", "Returns the address of the master.")),
    now(master, Spec::server("sentinel|master", 3, WHILE_JOINING, Group::Server, "master-name",
        "Returns details of the master.")),
    now(masters, Spec::server("sentinel|masters", 2, WHILE_JOINING, Group::Server, "",
        "Returns details of the master, for each of its names.")),
    now(sentinels, Spec::server("sentinel|sentinels", 3, WHILE_JOINING, Group::Server,
        "master-name", "Returns the other Sentinels that are ready.")),
    now(replicas, Spec::server("sentinel|replicas", 3, WHILE_JOINING, Group::Server, "master-name",
        "Always returns an empty list, because every node accepts writes.")),
    now(replicas, Spec::server("sentinel|slaves", 3, WHILE_JOINING, Group::Server, "master-name",
        "An alias of SENTINEL REPLICAS.")),
    now(check_quorum, Spec::server("sentinel|ckquorum", 3, WHILE_JOINING, Group::Server,
        "master-name", "Checks whether this node reaches a majority of the nodes.")),
    help(Spec::help("sentinel|help", Group::Server)),
];

/// The commands besides `SENTINEL` that the Sentinel port accepts. ACL rules do not apply to them
/// there.
const OTHER_SENTINEL_COMMANDS: &[&str] = &[
    "auth",
    "client|getname",
    "client|id",
    "client|setinfo",
    "client|setname",
    "hello",
    "info",
    "ping",
    "psubscribe",
    "punsubscribe",
    "quit",
    "reset",
    "role",
    "subscribe",
    "unsubscribe",
];

/// Refuses a command that the Sentinel port does not have.
pub(crate) fn check_on_sentinel(spec: &Spec) -> CommandResult {
    if spec.name.starts_with("sentinel") || OTHER_SENTINEL_COMMANDS.contains(&spec.name) {
        return Ok(());
    }
    Err(Failure::Other(format!(
        "ERR unknown command '{}' on a Sentinel port; use your client's Sentinel mode, or connect \
         to the Redis port (--resp)",
        spec.name
    )))
}

fn sentinel_of(session: &Session) -> Result<&Sentinel, Failure> {
    let text = "ERR unknown command 'sentinel' on the Redis port; start the node with --sentinel \
                IP:PORT, and connect the client to that port";
    session.sentinel().ok_or_else(|| Failure::other(text))
}

/// Returns the Sentinel, and the master name that the client has given. Fails if the Sentinel does
/// not know that name.
fn named<'s>(session: &'s Session, args: Args<'_>) -> Result<(&'s Sentinel, &'s str), Failure> {
    let sentinel = sentinel_of(session)?;
    let Some(name) = sentinel.names.iter().find(|name| name.as_bytes() == args.at(2)) else {
        return Err(Failure::Other(format!(
            "ERR No such master with that name '{}'; the master name is the name of the cluster, \
             {}",
            quoted(args.at(2), 128),
            sentinel.names.join(" or ")
        )));
    };
    Ok((sentinel, name))
}

fn address(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    sentinel_of(session)?;
    // Some clients try the next Sentinel after a null, but not after an error.
    match named(session, args).ok().and_then(|(sentinel, _)| sentinel.master().ok()) {
        Some(SentinelCandidate { data, .. }) => {
            reply.strings([data.host, data.port.to_string()].into_iter())
        }
        None => reply.null_array(),
    }
    Ok(())
}

fn master(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let (sentinel, name) = named(session, args)?;
    let master =
        sentinel.master().map_err(|why| Failure::Other(format!("ERR no master: {why}")))?;
    describe_master(session, name, &master, reply);
    Ok(())
}

fn masters(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let sentinel = sentinel_of(session)?;
    match sentinel.master() {
        Ok(master) => reply.each(sentinel.names.iter(), |reply, name| {
            describe_master(session, name, &master, reply);
        }),
        Err(_) => reply.array(0),
    }
    Ok(())
}

fn describe_master(
    session: &Session,
    name: &str,
    master: &SentinelCandidate,
    reply: &mut ReplyBuffer,
) {
    let nodes = session.server().node().nodes().len();
    let more = [
        ("role-reported", "master".to_owned()),
        ("config-epoch", "0".to_owned()),
        ("num-slaves", "0".to_owned()),
        // Redis also counts the Sentinels that are down, and redis-py may require a minimum.
        ("num-other-sentinels", (nodes - 1).to_string()),
        ("quorum", (nodes / 2 + 1).to_string()),
    ];
    describe(name, &master.data, &master.node, "master", &more, reply);
}

/// Describes a master or a Sentinel. The first fields are in the order of Redis, because Predis
/// reads them by position.
fn describe(
    name: &str,
    address: &Address,
    node: &str,
    flags: &str,
    more: &[(&str, String)],
    reply: &mut ReplyBuffer,
) {
    reply.map(5 + more.len());
    reply.field("name").text(name);
    reply.field("ip").text(&address.host);
    reply.field("port").text(&address.port.to_string());
    reply.field("runid").text(node);
    reply.field("flags").text(flags);
    for (field, value) in more {
        reply.field(field).text(value);
    }
}

fn sentinels(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let (sentinel, _) = named(session, args)?;
    let mut others = sentinel.sentinel_candidates();
    others.retain(|other| other.node != sentinel.own.node);
    reply.each(others.iter(), |reply, other| {
        describe(&other.node, &other.sentinel, &other.node, "sentinel", &[], reply);
    });
    Ok(())
}

fn replicas(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    named(session, args)?;
    reply.array(0);
    Ok(())
}

fn check_quorum(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    named(session, args)?;
    if let Some(why) = session.server().node().lacks_majority() {
        return Err(Failure::Other(format!("NOQUORUM {why}")));
    }
    reply.simple("OK this node is linked with a majority");
    Ok(())
}

/// Returns the sections of INFO, as their names and lines.
pub(super) fn info(session: &Session, sentinel: &Sentinel) -> [(&'static str, String); 2] {
    let server = format!(
        "redis_version:{REDIS_VERSION}\r\nredis_mode:sentinel\r\nrun_id:{}\r\ntcp_port:{}\r\n",
        session.server().run_info().run_id(),
        session.client().local_address.port()
    );
    let master = sentinel.master().ok();
    let names = if master.is_some() { &sentinel.names[..] } else { &[] };
    let mut masters = format!("sentinel_masters:{}\r\nsentinel_tilt:0\r\n", names.len());
    let nodes = session.server().node().nodes().len();
    for ((at, name), master) in names.iter().enumerate().zip(master.iter().cycle()) {
        let Address { host, port } = &master.data;
        let _ = write!(
            masters,
            "master{at}:name={name},status=ok,address={host}:{port},slaves=0,\
             sentinels={nodes}\r\n"
        );
    }
    [("Server", server), ("Sentinel", masters)]
}
