//! The task that founds the group, starts and stops this node's seat, changes the voters, and
//! compacts the log.

use crate::directory::{Directory, blocking};
use crate::group::{Group, Leader};
use crate::host::Surroundings;
use crate::network::{Hello, Message};
use crate::replica::{Replica, create_seat};
use crate::rules::{self, Change, Charter, Member, Present, Standing, Unfounded};
use crate::status;
use crate::types::{LogId, Metrics, Seat};
use openraft::Instant as _;
use openraft::storage::RaftLogStorage;
use openraft::{ChangeMembers, ServerState, TokioInstant};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};
use tombolo_platform::random;
use tombolo_platform::task;
use tombolo_status::{StrictMember, StrictStatus};

const TICK: Duration = Duration::from_millis(100);

/// Time without the acknowledgement of a majority after which a leader is not offered to requests.
const QUORUM: Duration = Duration::from_millis(700);

/// Time in which a linked node says hello, and in which a successor takes over.
const PATIENCE: Duration = Duration::from_secs(1);

struct Manager {
    group: Arc<Group>,
    directory: Option<Arc<Directory>>,
    standing: Standing,
    /// The alarm about this node's files.
    fault: Option<String>,
    around: Surroundings,
    /// The nodes that take part, this one included.
    present: Present,
    /// The time of the latest new link, and the number of that link.
    linked: (Instant, u64),
    /// The last hello, with the links that it was sent on, and its time.
    told: (Hello, BTreeMap<String, u64>, Instant),

    /// The time at which each member was present last.
    seen: BTreeMap<Seat, Instant>,
    /// The change of the members that is under way.
    changing: Option<JoinHandle<()>>,
}

impl Group {
    /// Runs this node's part until `stop`, and then hands the lead over and closes the files. `dir`
    /// is a directory for the group alone, which is created once there is one.
    pub async fn run(self: Arc<Self>, dir: Option<PathBuf>, stop: impl Future<Output = ()>) {
        let mut manager = Manager {
            standing: Standing { seat: random(), can_vote: dir.is_some(), ..Standing::default() },
            directory: dir.map(|dir| Arc::new(Directory(dir))),
            group: Arc::clone(&self),
            fault: None,
            around: Surroundings::default(),
            present: Present::new(),
            linked: (Instant::now(), 0),
            told: (Hello::default(), BTreeMap::new(), Instant::now()),

            seen: BTreeMap::new(),
            changing: None,
        };
        let resumed = manager.resume().await;
        manager.survive(resumed).await;
        let mut stop = std::pin::pin!(stop);
        loop {
            let is_needed = self.is_needed.load(Relaxed);
            if is_needed {
                let done = manager.tick().await;
                manager.survive(done).await;
            }
            tokio::select! {
                () = &mut stop => break,
                () = self.roused.notified() => {}
                () = tokio::time::sleep(manager.pause()), if is_needed => {}
            }
        }
        manager.stop_replica().await;
    }

    /// Makes another voter lead, if this node does. Returns when one has taken over, or cannot.
    pub async fn hand_over(&self) {
        let Some(replica) = self.replica() else { return };
        replica.raft.runtime_config().elect(false);
        let metrics = replica.metrics();
        let is_linked = |seat: Seat| {
            let peers = self.network.peers.lock();
            peers.values().filter_map(|peer| peer.hello.as_ref()).any(|it| it.standing.seat == seat)
        };
        let matched = |seat: &Seat| metrics.replication.as_ref().and_then(|all| *all.get(seat)?);
        let voters = metrics.membership_config.voter_ids().filter(|seat| is_linked(*seat));
        let successor = voters.max_by_key(matched).filter(|_| metrics.state == ServerState::Leader);
        if let Some(successor) = successor
            && replica.raft.trigger().transfer_leader(successor).await.is_ok()
        {
            self.hurry();
            let mut leader = self.leader();
            let is_other =
                |leader: &Option<Leader>| leader.as_ref().is_some_and(|it| it.tenure.is_none());
            // After the timeout the others elect a leader as they do after a crash.
            let _ = timeout(PATIENCE, leader.wait_for(is_other)).await;
        }
    }
}

/// Starting and stopping the seat.
impl Manager {
    /// Takes up the seat that the files name, if there are any.
    async fn resume(&mut self) -> io::Result<()> {
        let Some(directory) = self.directory.clone() else { return Ok(()) };
        let Some((seat, charter)) = blocking(move || directory.identity()).await? else {
            return Ok(());
        };
        self.group.need();
        self.standing.seat = seat;
        self.standing.charter = Some(charter);
        self.start_replica().await
    }

    async fn start_replica(&mut self) -> io::Result<()> {
        assert!(self.standing.charter.is_some(), "a node is bound before its seat takes a step");
        assert!(self.group.replica().is_none(), "a node has one seat at a time");
        let replica =
            Replica::start(&self.group.network, self.directory.clone(), self.standing.seat);
        let replica = Arc::new(replica.await?);
        self.standing.has_entries |=
            replica.log.clone().get_log_state().await?.last_log_id.is_some();
        *self.group.replica.lock() = Some(replica);
        self.group.hurry();
        Ok(())
    }

    fn take_replica(&mut self) -> Option<Arc<Replica>> {
        self.group.leader.send_replace(None);
        self.changing.take().inspect(JoinHandle::abort);
        self.group.replica.lock().take()
    }

    async fn stop_replica(&mut self) {
        if let Some(replica) = self.take_replica() {
            replica.stop().await;
        }
    }

    /// Goes on as a learner in memory, if a step has failed. The files stay as they are.
    async fn survive(&mut self, step: io::Result<()>) {
        let Err(error) = step else { return };
        self.group.need();
        self.stop_replica().await;
        match self.directory.take() {
            Some(directory) => {
                let alarm = status::fault(&directory.0, &error.to_string());
                tracing::error!("{alarm}");
                self.fault = Some(alarm);
            }
            None => {
                tracing::error!(%error, "the copy of the strict tables begins anew");
                tokio::time::sleep(PATIENCE).await;
            }
        }
        // It may have had entries, and so must not give way to another group.
        self.standing.has_entries = self.standing.charter.is_some();
        self.standing.seat = random();
        self.standing.can_vote = false;
        self.standing.has_fault = self.fault.is_some();
    }

    /// Binds this node to a group, with an empty log.
    async fn bind(&mut self, charter: Charter) -> io::Result<()> {
        self.stop_replica().await;
        if self.standing.charter.replace(charter.clone()).is_some() {
            tracing::warn!("this node gives up its strict tables, and takes those of its peers");
            self.standing.seat = random();
        }
        self.standing.has_entries = false;
        if let Some(directory) = self.directory.clone() {
            create_seat(directory, self.standing.seat, charter, None).await?;
        }
        self.start_replica().await
    }

    /// Returns the reason against a recovery on this node.
    fn may_recover(&self, metrics: Option<&Metrics>) -> Result<(), String> {
        if let Some(leader) = &*self.group.leader.borrow() {
            return Err(format!(
                "{} leads the group, with a majority: nothing is lost",
                leader.name
            ));
        }
        // The hello of a peer that has just ended stays until the next look around.
        let links = self.group.network.host.surroundings().links;
        let peers = self.group.network.peers.lock();
        let linked = peers.iter().filter(|(name, _)| links.contains_key(*name));
        let hellos = linked.filter_map(|(name, peer)| Some((name, peer.hello.as_ref()?)));
        let own = hellos.filter(|(_, it)| it.standing.charter == self.standing.charter);
        if let Some((name, _)) = own.clone().find(|(_, it)| it.has_leader) {
            return Err(format!("{name} has a leader with a majority; mend this node's links"));
        }
        let longest =
            own.filter(|(_, it)| it.standing.can_vote).max_by_key(|(_, it)| it.last_entry);
        if let Some((name, _)) = longest.filter(|(_, it)| it.last_entry > self.told.0.last_entry) {
            return Err(format!("{name} has a longer log; recover there"));
        }
        let Some(metrics) = metrics.filter(|_| self.standing.can_vote && self.standing.has_entries)
        else {
            return Err(
                "this node has no log on its disk; recover on a node that has one".to_owned()
            );
        };
        let members = self.members(metrics);
        let voters = members.iter().filter(|member| member.votes);
        let is_reached = |name: &String| *name == self.group.name || links.contains_key(name);
        let reached = voters.clone().filter(|member| member.up && is_reached(&member.name));
        if 2 * reached.count() > voters.count() {
            return Err("this node reaches a majority of the voters: nothing is lost".to_owned());
        }
        Ok(())
    }

    /// Makes this node the only voter, with the state at the end of its log.
    async fn recover(&mut self) -> io::Result<()> {
        let replica = self.take_replica().expect("the node has entries");
        let directory = self.directory.clone().expect("the node can vote");
        let old = self.standing.charter.clone().expect("the node has entries");
        let host = Arc::clone(&self.group.network.host);
        replica.stop_at_the_end(&*host).await?;
        host.skip_lost()?;
        let seat = random();
        let founders = [(seat, self.group.name.clone())].into();
        let charter = Charter { recoveries: old.recoveries + 1, founders, ..old };
        create_seat(directory, seat, charter.clone(), Some(&*host)).await?;
        self.standing.seat = seat;
        self.standing.charter = Some(charter);
        self.start_replica().await
    }
}

/// The work of a tick.
impl Manager {
    async fn tick(&mut self) -> io::Result<()> {
        self.look_around();
        self.settle_charter().await?;
        let replica = self.group.replica();
        if let Some(error) = replica.as_ref().and_then(|replica| replica.fault()) {
            return Err(io::Error::other(error));
        }
        let metrics = replica.as_ref().map(|replica| replica.metrics());
        let mut last_entry = None;
        if let (Some(replica), Some(metrics)) = (&replica, &metrics) {
            assert_eq!(replica.seat, self.standing.seat, "peers are told the seat that runs");
            let has_disk = replica.machine.dir().is_some();
            assert_eq!(self.standing.can_vote, has_disk, "only a seat on disk offers to vote");
            last_entry = replica.log.clone().get_log_state().await?.last_log_id;
            self.standing.has_entries |= metrics.last_log_index.is_some();
            self.begin(replica, metrics).await;
            self.change_members(replica, metrics);
            self.compact(replica, metrics).await;
        }
        self.publish(replica.as_deref().zip(metrics.as_ref()), last_entry);
        let Some(recovery) = self.group.recovery.lock().take() else { return Ok(()) };
        let mut result = self.may_recover(metrics.as_ref()).map(|()| {
            let members = metrics.map(|metrics| self.members(&metrics)).unwrap_or_default();
            status::recovered(&self.group.name, &members)
        });
        let done = if result.is_ok() { self.recover().await } else { Ok(()) };
        match (&done, &result) {
            (Err(error), _) => result = Err(format!("the recovery has failed: {error}")),
            (Ok(()), Ok(lost)) => tracing::warn!("{lost}"),
            (Ok(()), Err(_)) => {}
        }
        // The operator may have gone.
        let _ = recovery.send(result);
        done
    }

    /// Returns the time until the next tick, which is short while a leader is about to take over.
    fn pause(&self) -> Duration {
        if self.group.hurried.lock().elapsed() < PATIENCE { TICK / 20 } else { TICK }
    }

    fn look_around(&mut self) {
        let network = &self.group.network;
        self.around = network.host.surroundings();
        network.keep_links(&self.around.links);
        let newest = self.around.links.values().copied().max().unwrap_or(0);
        if newest > self.linked.1 {
            self.linked = (Instant::now(), newest);
        }
        let is_wanted = self.group.is_wanted.swap(false, Relaxed);
        self.standing.wants_group = self.standing.charter.is_none()
            && (is_wanted || self.standing.wants_group && self.told.2.elapsed() < PATIENCE);
        let peers = network.peers.lock();
        let hellos = peers.iter().filter_map(|(name, peer)| Some((name, peer.hello.as_ref()?)));
        self.present = hellos.map(|(name, it)| (name.clone(), it.standing.clone())).collect();
        let abstaining = peers.len() - self.present.len();
        self.around.expected = self.around.expected.saturating_sub(abstaining).max(1);
        self.present.insert(self.group.name.clone(), self.standing.clone());
        self.standing.backs =
            rules::founder(&self.present).filter(|_| self.standing.charter.is_none());
        self.present.insert(self.group.name.clone(), self.standing.clone());
    }

    /// Returns true while a new link has not brought its hello.
    fn awaits_hellos(&self) -> bool {
        let peers = self.group.network.peers.lock();
        self.linked.0.elapsed() < PATIENCE
            && !self.around.links.keys().all(|it| peers.contains_key(it))
    }

    /// Joins the group of a peer, founds one, or begins anew after a fault.
    async fn settle_charter(&mut self) -> io::Result<()> {
        let seat = self.standing.seat;
        if self.present.values().filter(|node| node.seat == seat).count() > 1 {
            return Err(io::Error::other("another node runs with a copy of these files"));
        }
        if let Some(charter) = rules::better_charter(&self.standing, &self.present) {
            return self.bind(charter.clone()).await;
        }
        if self.standing.charter.is_some() {
            return if self.group.replica().is_none() {
                self.start_replica().await
            } else {
                Ok(())
            };
        }
        if self.present.values().any(|node| node.wants_group)
            && !self.awaits_hellos()
            && let Ok(founders) = rules::founders(&self.present, self.around.expected)
            && rules::is_backed(seat, &self.present, self.around.expected)
        {
            self.bind(Charter { id: random(), recoveries: 0, founders }).await?;
            self.group.roused.notify_one();
        }
        Ok(())
    }

    /// Writes the first entry of a new group, once a majority is bound to it.
    async fn begin(&self, replica: &Replica, metrics: &Metrics) {
        let Some(charter) = &self.standing.charter else { return };
        if metrics.last_log_index.is_none()
            && charter.founders.contains_key(&replica.seat)
            && rules::is_agreed(charter, &self.present, self.around.expected)
            // It is refused if another founder was first.
            && replica.raft.initialize(charter.founders.clone()).await.is_ok()
        {
            tracing::info!("founded the group of the strict tables");
        }
    }

    /// Returns the nodes of this node's group.
    fn of_group(&self) -> Present {
        let own = self.present.iter().filter(|(_, node)| node.charter == self.standing.charter);
        own.map(|(name, node)| (name.clone(), node.clone())).collect()
    }

    fn change_members(&mut self, replica: &Arc<Replica>, metrics: &Metrics) {
        let membership = metrics.membership_config.membership();
        let present = self.of_group();
        self.seen.retain(|seat, _| membership.get_node(seat).is_some());
        self.seen.extend(present.values().map(|node| (node.seat, Instant::now())));
        if !leads(metrics) || self.changing.as_ref().is_some_and(|task| !task.is_finished()) {
            return;
        }
        let configs = membership.get_joint_config();
        let voters = configs.last().cloned().unwrap_or_default();
        let member = |(seat, name): (&Seat, &String)| {
            let absent = self.seen.entry(*seat).or_insert_with(Instant::now).elapsed();
            let votes = voters.contains(seat);
            (*seat, Member { name: name.clone(), votes, lag: lag(metrics, *seat), absent })
        };
        let members = membership.nodes().map(member).collect();
        // An earlier leader may have ended in the middle of a change.
        let unfinished = (configs.len() > 1).then(|| Change::Vote(voters.clone()));
        let next = || rules::next_change(&members, &present, &self.around);
        let Some(change) = unfinished.or_else(next) else { return };
        let change = match change {
            Change::Learn(seat, name) => ChangeMembers::AddNodes([(seat, name)].into()),
            Change::Remove(seat) => ChangeMembers::RemoveNodes([seat].into()),
            Change::Vote(voters) => {
                let names: BTreeSet<_> = voters.iter().map(|seat| &members[seat].name).collect();
                tracing::info!(?names, "the voters of the strict tables change");
                ChangeMembers::ReplaceAllVoters(voters)
            }
        };
        let replica = Arc::clone(replica);
        // After an error a later tick decides anew.
        let change = async move { _ = replica.raft.change_membership(change, true).await };
        self.changing = Some(task::spawn(change));
    }

    /// Begins a snapshot when one is due, and drops the entries that the last one covers. Those
    /// that a linked member lacks stay, while the log has room for them.
    async fn compact(&self, replica: &Replica, metrics: &Metrics) {
        // An error of a trigger is a fault, which the next tick finds.
        if replica.machine.is_due() {
            let _ = replica.raft.trigger().snapshot().await;
        }
        let Some(snapshot) = metrics.snapshot else { return };
        let covered = snapshot.index;
        let has_room = replica.log.bytes() < 3 * replica.machine.allowed_growth();
        let matched = |node: &Standing| *metrics.replication.as_ref()?.get(&node.seat)?;
        let needed = self.present.values().filter_map(matched).map(|id| id.index).min();
        let last = needed.filter(|_| has_room).map_or(covered, |needed| needed.min(covered));
        if metrics.purged.map(|id| id.index) < Some(last) {
            let is_kept = !replica.machine.lacks_snapshot_of(snapshot);
            assert!(is_kept, "a purge never passes the snapshot on disk");
            let _ = replica.raft.trigger().purge_log(last).await;
        }
    }

    fn members(&self, metrics: &Metrics) -> Vec<StrictMember> {
        let voters: BTreeSet<Seat> = metrics.membership_config.voter_ids().collect();
        let member = |(seat, name): (&Seat, &String)| {
            let here = self.present.iter().find(|(_, node)| node.seat == *seat);
            StrictMember {
                name: here.map_or(name, |(name, _)| name).clone(),
                votes: voters.contains(seat),
                up: here.is_some(),
                lag: lag(metrics, *seat).filter(|_| leads(metrics)),
            }
        };
        let mut members: Vec<_> = metrics.membership_config.nodes().map(member).collect();
        members.sort_by(|one, other| one.name.cmp(&other.name));
        members
    }

    /// Returns the leader that this node hears from, with its list of the members.
    fn leader(&self, metrics: &Metrics) -> Option<(Leader, Vec<StrictMember>)> {
        if leads(metrics) {
            let tenure = Some([metrics.current_term ^ metrics.id, self.linked.1]);
            return Some((Leader { name: self.group.name.clone(), tenure }, self.members(metrics)));
        }
        let peers = self.group.network.peers.lock();
        peers.iter().filter(|(_, peer)| peer.is_fresh()).find_map(|(name, peer)| {
            let hello = peer.hello.as_ref()?;
            let members =
                hello.leads.clone().filter(|_| metrics.current_leader == Some(hello.standing.seat));
            Some((Leader { name: name.clone(), tenure: None }, members?))
        })
    }

    /// Tells the host and the peers the state of this node.
    fn publish(&mut self, running: Option<(&Replica, &Metrics)>, last_entry: Option<LogId>) {
        let metrics = running.map(|(_, metrics)| metrics);
        let (leader, listed) = metrics.and_then(|metrics| self.leader(metrics)).unzip();
        let mut members = metrics.map(|metrics| self.members(metrics)).unwrap_or_default();
        for (member, listed) in members.iter_mut().zip(listed.iter().flatten()) {
            member.lag = listed.lag.filter(|_| listed.name == member.name);
        }
        self.tell(Hello {
            standing: self.standing.clone(),
            leads: listed.filter(|_| metrics.is_some_and(leads)),
            has_leader: leader.is_some(),
            last_entry: last_entry.filter(|_| leader.is_none()),
        });
        let unfounded = rules::founders(&self.present, self.around.expected).err();
        let unfounded = unfounded.filter(|_| self.standing.charter.is_none());
        let lasts = unfounded.as_ref().filter(|it| matches!(it, Unfounded::Disks { .. }));
        *self.group.refusal.lock() = lasts.map(ToString::to_string);
        let peers = self.present.iter().filter(|(name, _)| **name != self.group.name);
        let alarms = peers.filter_map(|(name, node)| status::of_peer(name, node, &self.standing));
        let lacks_leader = self.standing.charter.is_some() && leader.is_none();
        let status = StrictStatus {
            founded: self.standing.charter.is_some(),
            leader: leader.as_ref().map(|leader| leader.name.clone()),
            unavailable: (self.fault.clone().filter(|_| leader.is_none()))
                .or_else(|| unfounded.map(|it| it.to_string()))
                .or_else(|| lacks_leader.then(|| status::without_leader(&members))),
            members,
            applied: metrics.and_then(|it| it.last_applied).map_or(0, |id| id.index),
            log_bytes: running.map_or(0, |(replica, _)| replica.log.bytes()),
            recoveries: self.standing.charter.as_ref().map_or(0, |charter| charter.recoveries),
            alarms: self.fault.iter().cloned().chain(alarms).collect(),
        };
        let before = self.group.status();
        if before.is_some() || !self.awaits_hellos() {
            let known = before.map(|before| before.alarms).unwrap_or_default();
            let new = status
                .alarms
                .iter()
                .filter(|it| !known.contains(it) && Some(*it) != self.fault.as_ref());
            new.for_each(|alarm| tracing::error!("{alarm}"));
            self.group.status.send_replace(Some(status));
        }

        if *self.group.leader.borrow() != leader {
            if leader.is_none() {
                self.group.hurry();
            }
            self.group.leader.send_replace(leader);
        }
    }

    /// Sends a hello to the peers that lack it.
    fn tell(&mut self, hello: Hello) {
        let (before, links, at) = &self.told;
        let is_news = (&hello.standing, hello.leads.is_some(), hello.has_leader, hello.last_entry)
            != (&before.standing, before.leads.is_some(), before.has_leader, before.last_entry);
        let is_for_all = is_news || hello.leads.is_some() && at.elapsed() >= TICK;
        let message = Message::Hello(Box::new(hello.clone()));
        for (name, link) in &self.around.links {
            if is_for_all || links.get(name) != Some(link) {
                self.group.network.send(name, &message);
            }
        }
        self.told =
            (hello, self.around.links.clone(), if is_for_all { Instant::now() } else { *at });
    }
}

/// Returns true if this node leads, and a majority has acknowledged that lately.
fn leads(metrics: &Metrics) -> bool {
    let is_alone = metrics.membership_config.voter_ids().eq([metrics.id]);
    let now = TokioInstant::now();
    let is_fresh = metrics.last_quorum_acked.is_some_and(|at| *at <= now && now - *at < QUORUM);
    metrics.state == ServerState::Leader && (is_alone || is_fresh)
}

/// Returns the number of a leader's entries that a member lacks.
fn lag(metrics: &Metrics, seat: Seat) -> Option<u64> {
    let matched = (*metrics.replication.as_ref()?.get(&seat)?)?;
    Some(metrics.last_log_index?.saturating_sub(matched.index))
}
