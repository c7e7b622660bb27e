//! The client of one site, which shares a zonal database with the clients of the other sites.
//!
//! Its requests must stay fast whatever happens to other sites, and must see their own site as a
//! single Redis. The director sets a [`SiteCondition`], which says which of these promises apply.

use crate::client::{Client, Outcome, RequestError, number};
use crate::cluster::{Cluster, Node};
use crate::report::Promise;
use crate::story::{at, fail};
use std::cell::{Cell, RefCell};
use std::time::Duration;
use tokio::time::sleep;
use tombolo_cli::client::{Batch, Reply};
use tombolo_world::chance;
use tombolo_world::now;

/// The number of the database.
pub const DATABASE: u8 = 3;

/// Two rate limiters, which count requests and distinct visitors. Only the first request of a
/// window sets the TTL.
const LIMITERS: [&str; 2] = [
    "if redis.call('INCR', KEYS[1]) == 1 then redis.call('PEXPIRE', KEYS[1], 400) end",
    "redis.call('SADD', KEYS[1], ARGV[1]) \
     if redis.call('SCARD', KEYS[1]) == 1 then redis.call('PEXPIRE', KEYS[1], 400) end",
];

/// Returns the Lua scripts of the other clients in a run with sites, so that they can be loaded in
/// advance.
pub fn scripts() -> [&'static str; 2] {
    [super::lock::SCRIPT, super::append_list::SCRIPT]
}

/// The faults that concern a site, which decide the promises that apply. The worst condition comes
/// first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum SiteCondition {
    /// A node of the site itself has a fault.
    LocalFault,
    /// The table is being altered, or is ordered for a while. Requests may be slow, but none fails.
    Altered,
    /// Other sites have faults, or come back. No request takes a second.
    RemoteFault,
    /// Nothing happens anywhere. Every request takes less than the way to another site and back.
    NoFault,
}

pub struct Site {
    pub name: &'static str,
    pub nodes: Vec<&'static Node>,
    /// Each change of the condition, with its time.
    condition: RefCell<Vec<(Duration, SiteCondition)>>,
    /// The acknowledged increments of the common counter: the time of the request, and the reply.
    pub counted: RefCell<Vec<(Duration, u64)>>,
    /// Number of increments whose effect is uncertain.
    pub uncertain: Cell<u64>,
}

impl Site {
    pub fn new(cluster: &Cluster, name: &'static str) -> &'static Site {
        let nodes = cluster.nodes().into_iter().filter(|node| node.site() == name).collect();
        let condition = RefCell::new(vec![(now(), SiteCondition::RemoteFault)]);
        let counted = RefCell::default();
        Box::leak(Box::new(Site { name, nodes, condition, counted, uncertain: Cell::new(0) }))
    }

    pub fn set_condition(&self, condition: SiteCondition) {
        self.condition.borrow_mut().push((now(), condition));
    }

    /// Returns the worst condition since `time`.
    fn condition_since(&self, time: Duration) -> SiteCondition {
        let all = self.condition.borrow();
        let first = all.partition_point(|(since, _)| *since < time).saturating_sub(1);
        all[first..].iter().map(|(_, condition)| *condition).min().expect("a condition is recorded")
    }

    async fn connect(&self, cluster: &'static Cluster) -> Outcome<Client> {
        let node = *chance::pick(&self.nodes).expect("a site has nodes");
        let mut client = Client::connect(cluster, node).await?;
        client.select(DATABASE).await.map(|()| client)
    }

    /// Runs the one client of the site. `round_trip` is that to the nearest other site.
    pub async fn work(&self, cluster: &'static Cluster, round_trip: Duration) {
        while !cluster.is_over.get() {
            let began = now();
            if let Err(error) = self.visit(cluster, round_trip).await
                && self.condition_since(began) > SiteCondition::LocalFault
            {
                fail(Promise::LocalSpeed, format!("{} replies {:?}", self.name, error.text()));
            }
            sleep(chance::millis(10..200)).await;
        }
    }

    async fn visit(&self, cluster: &'static Cluster, round_trip: Duration) -> Outcome<()> {
        let mut writer = self.connect(cluster).await?;
        let mut reader = self.connect(cluster).await?;
        for _ in 0..10 {
            let began = now();
            let wrong_result = match chance::within(0..4) {
                0 => self.count(&mut writer, &mut reader).await?,
                1 => self.watch(&mut writer).await?,
                2 => self.write_and_read(&mut writer, &mut reader).await?,
                _ => {
                    let window = chance::within(0..4) as usize;
                    let [key, visitor] = [format!("window:{window}"), chance::any().to_string()];
                    let limit = Batch::of(["EVAL", LIMITERS[window % 2], "1", &key, &visitor]);
                    writer.call_last(limit).await.map(|_| None)?
                }
            };
            let condition = self.condition_since(began);
            let node = writer.node.name();
            if let Some((_, text)) = wrong_result.filter(|(least, _)| condition >= *least) {
                fail(Promise::SiteOrder, format!("since {}, {node} {text}", at(began)));
            }
            let limit = if condition == SiteCondition::NoFault {
                round_trip
            } else {
                Duration::from_secs(1)
            };
            if condition >= SiteCondition::RemoteFault && now() - began >= limit {
                fail(Promise::LocalSpeed, format!("{node} has taken {:?}", now() - began));
            }
            sleep(chance::millis(0..150)).await;
        }
        Ok(())
    }

    async fn count(&self, writer: &mut Client, reader: &mut Client) -> Outcome<WrongResult> {
        let began = now();
        let count = writer.call("INCR common").await.inspect_err(|error| {
            self.uncertain
                .update(|all| all + u64::from(matches!(error, RequestError::Uncertain(_))));
        });
        let count = number(&count?);
        self.counted.borrow_mut().push((began, count));
        // After a cut, the leader gets the other sites' increments before its followers. So a lower
        // count is wrong only without faults.
        let shown = reader.call("GET common").await?;
        let text = || format!("counts {count}, and {} shows {shown:?}", reader.node.name());
        Ok((shown == Reply::Bulk(None) || number(&shown) < count)
            .then(|| (SiteCondition::NoFault, text())))
    }

    /// Changes a key that only this site writes, under WATCH.
    async fn watch(&self, client: &mut Client) -> Outcome<WrongResult> {
        let key = format!("watched:{}", self.name);
        client.call(&format!("WATCH {key}")).await?;
        let mut batch = Batch::of(["MULTI"]);
        batch.push(["INCR", &key]);
        batch.push(["EXEC"]);
        let is_aborted = client.call_last(batch).await?.elements().is_empty();
        Ok(is_aborted
            .then(|| (SiteCondition::RemoteFault, "aborts EXEC for another key".to_owned())))
    }

    async fn write_and_read(
        &self,
        writer: &mut Client,
        reader: &mut Client,
    ) -> Outcome<WrongResult> {
        let value = chance::any().to_string();
        writer.call(&format!("SET own:{} {value}", self.name)).await?;
        let shown = reader.call(&format!("GET own:{}", self.name)).await?;
        let text = format!("has set {value}, and {} shows {shown:?}", reader.node.name());
        Ok((shown != Reply::Bulk(Some(value))).then_some((SiteCondition::RemoteFault, text)))
    }
}

/// A wrong result, if any: the worst condition in which it is a violation, and a description.
type WrongResult = Option<(SiteCondition, String)>;
