//! Driver of the node machine: hands it events and carries out its effects.
//!
//! The state is in [`parts`]. The other modules have the work that needs several of them.

mod effects;
mod functions;
mod leases;
mod linking;
mod liveness;
#[cfg(feature = "strict")]
mod logged;
mod notice;
pub(crate) mod parts;
mod reader;
mod renewals;
mod requests;
pub(crate) mod schedule;
mod serving;
mod shared_requests;
pub(crate) mod tasks;
mod trace;

use crate::mesh::Mesh;
use crate::mesh::handshake::Local;
use crate::mesh::throttle::Throttle;
use crate::model::error::StopReason;
use crate::sequencer::Sequencer;
use crate::sequencer::procedures::Procedures;
use crate::table::{Common, RawTable};
use parts::admission::Admission;
use parts::callbacks::Callbacks;
use parts::discovery::DiscoveryState;
use parts::driver::Driver;
use parts::life::Life;
use parts::links::Links;
use parts::membership::{Expected, Membership, Past};
use parts::tables::Tables;
use parts::tables::registry::{Host, Registry};
use parts::upgrade::Upgrade;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::sync::mpsc::UnboundedReceiver;
use tombolo_core::{LivenessTimeouts, Node, NodeId, TableId};
use tombolo_platform::task::Runtime;

/// One node, as a composition of parts. A part may only use those above it.
pub(crate) struct Engine {
    life: Life,
    callbacks: Callbacks,
    tables: Tables,
    driver: Driver,
    links: Links,
    admission: Admission,
    upgrade: Upgrade,
    discovery: Arc<DiscoveryState>,
    membership: Membership,
    sequencer: Sequencer<Engine>,
}

/// The settings of an engine, and the objects that its caller creates.
pub(crate) struct Setup {
    pub(crate) predecessor: Option<NodeId>,
    pub(crate) local: Local,
    pub(crate) common: Common,
    pub(crate) registry: Arc<Registry>,
    pub(crate) node: Node<Host>,
    pub(crate) throttle: Option<Throttle>,
    pub(crate) timeouts: LivenessTimeouts,
    pub(crate) bootstrap_timeout: Option<Duration>,
    pub(crate) expected: Expected,
    pub(crate) past: Past,
}

/// Work that an engine hands to its tasks.
pub(crate) struct Orders {
    /// Addresses to dial. The node machine asks for one attempt at a time for each.
    addresses: UnboundedReceiver<String>,
}

impl Engine {
    pub(crate) fn new(setup: Setup, runtime: Runtime) -> (Arc<Engine>, Orders) {
        let Setup { local, common, node, .. } = setup;
        let me = local.id.clone();
        assert_eq!(node.members().me().member.id, me, "machine and handshakes name one process");
        let links = Links::new(me.incarnation(), &common, setup.timeouts, setup.throttle);
        let membership = Membership::new(&local, setup.expected, setup.past);
        let upgrade = Upgrade::new(&local);
        let (admission, addresses) = Admission::new(local);
        let overdue_after = setup.timeouts.overdue_after();
        let procedures = Procedures::new(Arc::clone(&common.functions.tasks), overdue_after);
        let engine = Engine {
            life: Life::new(me, setup.predecessor, runtime, common.running.clone()),
            callbacks: Callbacks::new(Arc::clone(&common.functions.tasks)),
            tables: Tables::new(setup.registry, &common),
            driver: Driver::new(node, common.lists.holds),
            links,
            admission,
            upgrade,
            discovery: Arc::new(DiscoveryState::new(setup.bootstrap_timeout)),
            membership,
            sequencer: Sequencer::new(Arc::new(procedures)),
        };
        (Arc::new(engine), Orders { addresses })
    }

    pub(crate) fn life(&self) -> &Life {
        &self.life
    }

    pub(crate) fn callbacks(&self) -> &Callbacks {
        &self.callbacks
    }

    pub(crate) fn tables(&self) -> &Tables {
        &self.tables
    }

    pub(crate) fn driver(&self) -> &Driver {
        &self.driver
    }

    pub(crate) fn links(&self) -> &Links {
        &self.links
    }

    pub(crate) fn admission(&self) -> &Admission {
        &self.admission
    }

    pub(crate) fn upgrade(&self) -> &Upgrade {
        &self.upgrade
    }

    pub(crate) fn discovery(&self) -> &DiscoveryState {
        &self.discovery
    }

    pub(crate) fn membership(&self) -> &Membership {
        &self.membership
    }

    pub(crate) fn procedures(&self) -> &Arc<Procedures> {
        self.sequencer.procedures()
    }

    // Shortcuts for the most frequent uses of the parts.

    pub(crate) fn me(&self) -> &NodeId {
        self.life.me()
    }

    pub(crate) fn runtime(&self) -> &Runtime {
        self.life.runtime()
    }

    pub(crate) fn mesh(&self) -> &Arc<Mesh> {
        self.links.mesh()
    }

    pub(crate) fn table(&self, id: TableId) -> Option<RawTable> {
        self.tables.get(id)
    }

    /// Runs a task until it ends or the node stops.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.life.spawn(task);
    }

    /// Runs a task whose panic stops the node. Without the task, the node would keep its links and
    /// its leases, and do no work.
    pub(crate) fn spawn_vital(self: &Arc<Self>, task: impl Future<Output = ()> + Send + 'static) {
        let engine = Arc::clone(self);
        let mut task = Box::pin(task);
        self.spawn(poll_fn(move |context| {
            catch_unwind(AssertUnwindSafe(|| task.as_mut().poll(context))).unwrap_or_else(|_| {
                engine.stop(StopReason::Panicked);
                Poll::Ready(())
            })
        }));
    }

    /// Stops the node if it has not joined its cluster and cannot hold the tables. Returns true if
    /// it has stopped.
    pub(crate) fn gives_up(&self) -> bool {
        self.links.measure_memory(&self.tables);
        if let Some(reason) = self.tables.lack_of_memory().filter(|_| !self.driver.has_joined()) {
            self.stop(reason);
        }
        self.life.has_ended()
    }

    /// Stops the node. Only the first reason is kept.
    pub(crate) fn stop(&self, reason: StopReason) {
        self.life.note_stop(reason);
        // Mark the mesh as ended first. Links close as soon as the tasks end, and without peers all
        // writes would seem acknowledged.
        self.mesh().end();
        self.life.end();
        self.sequencer.callers().end();
        self.tables.release_all();
        self.links.topics().end();
    }
}
