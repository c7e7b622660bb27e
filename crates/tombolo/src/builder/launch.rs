//! Starting a node from its builder.

use super::{NodeBuilder, data_dir};
use crate::callback::events::{Hook, NodeEvent};
use crate::clock::{now, steady, unix_micros};
use crate::engine::parts::membership::{Expected, Past};
use crate::engine::parts::tables::registry::{Host, Registry};
use crate::engine::{Engine, Setup, tasks};
use crate::handle::Handle;
use crate::mesh::Mesh;
use crate::mesh::handshake::Local;
use crate::mesh::profile::Profile;
use crate::mesh::pulse::Pulse;
use crate::mesh::throttle::Throttle;
use crate::model::start_error::StartError;
use crate::node::departure::NodeDownEvent;
use crate::node::{Node, removal};
use crate::snapshot::{Found, Keeper};
use crate::strict;
use crate::table::Common;
use std::io;
use std::mem::take;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tombolo_core::{Limits, NodeId, Settings};
use tombolo_discovery::{Discovery, Static};
use tombolo_platform::net::Listener;
use tombolo_platform::task::Runtime;
use tombolo_platform::{disk, timer};
use tombolo_wire::hello::{MAX_ACCEPTED, MAX_NAME, Secret};

/// Time that a start which has failed waits at most until its port is free.
const PORT_FREED: Duration = Duration::from_secs(2);

impl NodeBuilder {
    /// Starts the node.
    ///
    /// The node loads its data directory, if it has one, and tries to connect to the addresses that
    /// it knows. The call returns when all of them were tried, or after 2 s. The node may not be
    /// ready to serve tables yet; [`Node::wait_for_ready`] waits for that.
    ///
    /// If another process in the cluster has the same node name, the call retries for the
    /// [`node_timeout`](NodeBuilder::node_timeout) plus 5 s (8 s by default), because that process
    /// may have just ended.
    ///
    /// # Errors
    ///
    /// [`StartError`] if the node cannot start. Nothing is left running.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future stops the node and frees its port. The data directory is released as
    /// soon as the node has finished reading from it.
    pub async fn start(self) -> Result<Node, StartError> {
        timer::start().map_err(StartError::Thread)?;
        let (runtime, thread) = if self.on_current_runtime {
            (tokio::runtime::Handle::try_current().or(Err(StartError::NoRuntime))?.into(), None)
        } else {
            let (handle, stop) = Runtime::start("tombolo-tide").map_err(StartError::Thread)?;
            (handle, Some(stop))
        };
        let node = self.boxed_launch(&runtime, thread).await?;
        let started = async {
            // Until the known addresses were tried, the node may learn that its name is taken, and
            // stop.
            while !node.engine().driver().lock().has_started() {
                timer::sleep(Duration::from_millis(5)).await;
            }
            // The first messages of the program must find their subscribers.
            node.engine().links().topics().learn_subscriptions().await;
        };
        tokio::select! {
            () = started => {}
            reason = node.stopped() => {
                // The caller may start again at once. The runtime of the port may be blocked.
                let _ = timer::timeout(PORT_FREED, node.engine().life().port_freed()).await;
                return Err(StartError::Stopped(reason));
            }
        }
        Ok(node)
    }

    /// An `async fn` is compiled in the crate that awaits it. Without the box, every build of a
    /// program would compile the node's tasks and all of Raft again.
    fn boxed_launch(
        self,
        runtime: &Runtime,
        thread: Option<oneshot::Sender<()>>,
    ) -> Pin<Box<dyn Future<Output = Result<Node, StartError>> + Send + '_>> {
        Box::pin(self.launch(runtime, thread))
    }

    /// Creates the node and starts its tasks.
    async fn launch(
        mut self,
        runtime: &Runtime,
        thread: Option<oneshot::Sender<()>>,
    ) -> Result<Node, StartError> {
        if !self.timeouts.is_valid() {
            return Err(StartError::Detector);
        }
        let (listener, address) = self.bind(runtime)?;
        if self.is_open() {
            return Err(StartError::Open(self.listen));
        }
        let lacks_expect =
            !self.discovery.is_empty() && self.begin.expect.is_none() && self.begin.after.is_some();
        let (backends, expected) = self.backends()?;
        let name = self.name.take().unwrap_or_else(|| default_name(&address));
        check_name(&name)?;
        self.clusters.iter().chain(&self.zone).try_for_each(|name| check_name(name))?;
        let clusters = distinct("cluster names", take(&mut self.clusters))?;
        let accepted = clusters.clone();
        let dir = self.data_dir.clone();
        let level = self.starting_level(runtime).await?;
        let kept = dir.clone().map(|dir| (dir, self.snapshot_every));
        let open = move || kept.map(|kept| open_snapshots(kept, &accepted)).transpose();
        let (snapshots, found) = blocking(runtime, open).await??.unzip();
        let past = match found.as_ref().is_some_and(Found::is_empty) {
            _ if self.begin.at_once => Past::None,
            true => Past::Lost,
            false => Past::Outdated,
        };
        let logged_names = found.as_ref().map(Found::logged_names).unwrap_or_default();
        let (predecessor, id) = next_process(name, found.as_ref(), self.started_after);
        let local = self.local(runtime, id, clusters, address, level, lacks_expect).await?;
        let setup = self.setup(local, predecessor, expected, past);
        let (engine, orders) = Engine::new(setup, runtime.clone());
        // Load before the tasks start, because nothing else may write to a table while it loads.
        if let (Some(keeper), Some(found)) = (&snapshots, found) {
            let loader = Arc::clone(keeper);
            let into = Arc::clone(&engine);
            blocking(runtime, move || loader.load(&into, found)).await??;
            engine.spawn_vital(Arc::clone(keeper).run(Arc::clone(&engine)));
        }
        let strict = strict::start(&engine, dir.clone().zip(snapshots.clone()), logged_names);
        let handle = Handle::new(Arc::clone(&engine), Arc::clone(&strict), thread);
        // Before any link: a peer that hears of no strict table may give its number to another.
        strict.loaded().await;
        engine.driver().lock().begin_search(steady());
        engine.spawn_vital(crate::upkeep::run(Arc::clone(&engine), strict));
        let pulse =
            Pulse::start(Arc::clone(engine.mesh()), self.timeouts).map_err(StartError::Thread)?;
        let node = Node { handle, ack: (self.ack, self.ack_timeout), snapshots };
        node.leave_when_removed(dir);
        spawn_hooks(&node, self.hooks, self.down_hooks);
        tasks::start(&engine, listener, orders, pulse, backends);
        Ok(node)
    }

    /// Returns the protocol version that the node writes at first.
    async fn starting_level(&mut self, runtime: &Runtime) -> Result<u16, StartError> {
        let Some(dir) = self.data_dir.clone() else { return Ok(*self.protocols.start()) };
        let speaks = self.protocols.clone();
        blocking(runtime, move || data_dir::prepare(&dir, &speaks)).await?
    }

    /// Creates the node machine, and all else that the engine starts with.
    fn setup(
        &self,
        local: Local,
        predecessor: Option<NodeId>,
        expected: Expected,
        past: Past,
    ) -> Setup {
        let Local { id, address, secrets, .. } = &local;
        let max_drift = local.max_drift;
        let mesh = Mesh::new(!self.on_current_runtime);
        let common = Common::new(mesh, Arc::clone(&self.functions), self.max_memory);
        let registry = Arc::new(Registry::default());
        let limits =
            Limits { max_drift, conflict_log_bytes: self.conflict_log_bytes, ..Limits::default() };
        let host = Host {
            me: id.incarnation(),
            // The scan seed derives from the secret, so outsiders cannot craft keys that collide.
            scan_seed: secrets.first().map_or(0, |secret| secret.derive("tombolo scan order 1")),
            limits,
            registry: Arc::clone(&registry),
            common: common.clone(),
        };
        let bootstrap_timeout = self.begin.after.map(Duration::from_millis);
        let settings = Settings {
            forget_after: self.forget_after.as_millis() as u64,
            max_drift,
            begin: self.begin.clone(),
            reconnect: self.reconnect,
            site: local.profile.site().to_owned(),
            clock_interval: self.timeouts.heartbeat_interval().as_millis() as u64,
            timeouts: self.timeouts,
            ..Settings::new(id.clone(), address.clone())
        };
        let node = tombolo_core::Node::new(settings, host, steady());
        let throttle = self.sync_rate.map(Throttle::new);
        let timeouts = self.timeouts;
        Setup {
            predecessor,
            local,
            common,
            registry,
            node,
            throttle,
            timeouts,
            bootstrap_timeout,
            expected,
            past,
        }
    }

    /// Returns the sources of addresses, and the number of nodes that the settings expect.
    fn backends(&mut self) -> Result<(Vec<Box<dyn Discovery>>, Expected), StartError> {
        let mut backends = take(&mut self.discovery);
        if !self.join.is_empty() {
            backends.insert(0, Box::new(Static::new(&self.join).map_err(StartError::Join)?));
        }
        // A node that looks for others is not alone.
        let least = if backends.is_empty() { 1 } else { self.join.len().max(2) };
        let named = self.begin.expect.unwrap_or(self.join.len()).max(1);
        Ok((backends, Expected { least: named.max(least), named }))
    }

    /// Prepares the identity and credentials that the node needs for handshakes.
    async fn local(
        &mut self,
        runtime: &Runtime,
        id: NodeId,
        clusters: Vec<String>,
        address: String,
        level: u16,
        lacks_expect: bool,
    ) -> Result<Local, StartError> {
        let given = distinct("secrets", take(&mut self.secrets))?;
        let stretch = move || given.iter().map(Secret::stretched).collect();
        let secrets: Vec<Secret> = blocking(runtime, stretch).await?;
        #[cfg(feature = "tls")]
        let certificate = self.certificate.take().map(super::CertificateFiles::open).transpose()?;
        let encrypts = !self.plain_links && secrets.iter().any(Secret::is_some);
        // With a certificate and no secret, only peers with a certificate are accepted.
        #[cfg(feature = "tls")]
        let secrets = if certificate.is_some() && !secrets.iter().any(Secret::is_some) {
            Vec::new()
        } else {
            secrets
        };
        Ok(Local {
            id,
            level: Arc::new(level.into()),
            speaks: self.protocols.clone(),
            profile: Profile {
                zone: self.zone.take(),
                failover_scope: self.failover_scope,
                strict_numbers: std::mem::take(&mut self.strict_numbers),
                can_keep_log: cfg!(feature = "strict") && self.data_dir.is_some(),
                functions: self.functions.names().iter().map(|it| Profile::number_of(it)).collect(),
                has_data_dir: self.data_dir.is_some(),
                lacks_expect,
            },
            clusters,
            address,
            secrets,
            #[cfg(feature = "tls")]
            certificate,
            encrypts,
            max_drift: self.max_drift.as_millis() as u64,
            clock: now,
        })
    }

    /// Returns true if strangers could join, and the program has not allowed that.
    fn is_open(&self) -> bool {
        #[cfg(feature = "tls")]
        if self.certificate.is_some() {
            return false;
        }
        !self.insecure && !self.listen.ip().is_loopback() && !self.secrets[0].is_some()
    }

    /// Opens the listener. Returns it with the address that other nodes dial.
    fn bind(&self, runtime: &Runtime) -> Result<(Listener, String), StartError> {
        let failed = |error| StartError::Listen { address: self.listen, error };
        let _entered = runtime.enter();
        let listener = tombolo_platform::current().listen(self.listen).map_err(failed)?;
        let bound = listener.local_addr().map_err(failed)?;
        let address = match &self.advertise {
            Some(address) => {
                tombolo_discovery::check_address(address).map_err(StartError::Advertise)?;
                address.clone()
            }
            None if bound.ip().is_unspecified() => return Err(StartError::Unspecified(bound)),
            None => bound.to_string(),
        };
        Ok((listener, address))
    }
}

/// Returns the process that wrote the snapshots, and this one. The start time of this one is later,
/// even if the clock was set back.
fn next_process(
    name: String,
    found: Option<&Found>,
    started_after: u64,
) -> (Option<NodeId>, NodeId) {
    let saved = found.and_then(|found| found.newest_start(&name));
    let predecessor = saved.map(|started| NodeId { name: name.clone(), started });
    let before = saved.unwrap_or(0).max(started_after);
    (predecessor, NodeId { name, started: before.saturating_add(1).max(unix_micros()) })
}

fn spawn_hooks(node: &Node, all: Vec<Hook<NodeEvent>>, down: Vec<Hook<NodeDownEvent>>) {
    let engine = node.engine();
    all.into_iter().for_each(|hook| engine.callbacks().spawn_hook(engine.life(), hook));
    down.into_iter().for_each(|hook| node.call_when_down(hook));
}

/// Runs slow work of the start on a thread that may block.
async fn blocking<R: Send + 'static>(
    runtime: &Runtime,
    work: impl FnOnce() -> R + Send + 'static,
) -> Result<R, StartError> {
    runtime.spawn_blocking(work).await.map_err(|error| StartError::Thread(io::Error::other(error)))
}

/// Locks the directory of the snapshots, and checks those that the previous process left.
fn open_snapshots(
    (dir, every): (PathBuf, Duration),
    clusters: &[String],
) -> Result<(Arc<Keeper>, Found), StartError> {
    let failed = |error| StartError::Snapshots { dir: dir.clone(), error };
    removal::check(&dir)?;
    let keeper = Keeper::open(dir.clone(), every).map_err(failed)?;
    let found = keeper.check(clusters)?;
    strict::check(&dir)?;
    Ok((Arc::new(keeper), found))
}

fn check_name(name: &str) -> Result<(), StartError> {
    if name.is_empty() || name.len() > MAX_NAME || name.chars().any(char::is_control) {
        return Err(StartError::Name(name.to_owned()));
    }
    Ok(())
}

/// Removes duplicates from the accepted values. The preferred one stays first.
fn distinct<T: PartialEq>(what: &'static str, values: Vec<T>) -> Result<Vec<T>, StartError> {
    let mut distinct: Vec<T> = Vec::new();
    for value in values {
        if !distinct.contains(&value) {
            distinct.push(value);
        }
    }
    if distinct.len() > MAX_ACCEPTED {
        return Err(StartError::TooMany { what, count: distinct.len() });
    }
    Ok(distinct)
}

/// Returns the name of the machine, with the port of `address`.
fn default_name(address: &str) -> String {
    // A hardened service does not see `/proc/sys`.
    let files = ["/proc/sys/kernel/hostname", "/etc/hostname"];
    let name = files.iter().find_map(|file| disk::read_to_string(file).ok()).unwrap_or_default();
    let name = name.trim();
    let host = if name.is_empty() { "node" } else { name };
    format!("{host}-{}", address.rsplit(':').next().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use crate::{Node, StopReason};

    #[tokio::test]
    async fn a_node_stops_if_a_task_that_it_needs_panics() {
        let node = Node::builder().listen("127.0.0.1:0".parse().unwrap()).start().await.unwrap();
        node.engine().spawn_vital(async { panic!("a broken invariant") });
        assert_eq!(node.stopped().await, StopReason::Panicked);
    }
}
