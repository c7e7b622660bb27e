//! A user's program, which `ops/crates/check` builds against the packages and runs.

use std::time::{Duration, SystemTime};
use tombolo::conflict::{Resolution, Sibling};
use tombolo::testing::Cluster;
use tombolo::{Consistency, Definition, Table};
use tombolo_sim::{CheckSettings, check_resolver};
use tombolo_tower_sessions::Store;
use tower_sessions_core::SessionStore;
use tower_sessions_core::session::{Id, Record};

const SEATS: Definition<Table<String, u32>> =
    Definition::new("seats").consistency(Consistency::Strict);

fn greatest(_key: &[u8], siblings: &[Sibling<'_>]) -> Resolution {
    let values = siblings.iter().map(|sibling| sibling.value);
    Resolution::Value(values.max().unwrap_or_default().to_vec())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    check_resolver(greatest, &CheckSettings { schedules: 5, ..CheckSettings::default() })?;

    let cluster = Cluster::start_with(3, |index, node| {
        node.data_dir(format!("data/{index}")).ack_timeout(Duration::from_secs(60))
    })
    .await;

    let here = cluster[0].open(SEATS).await?;
    let there = cluster[1].open(SEATS).await?;
    assert!(here.insert_new("12a", &1).await?);
    assert!(!there.insert_new("12a", &2).await?);

    let here = Store::open(&cluster[0], "sessions").await?;
    let there = Store::open(&cluster[1], "sessions").await?;
    let later = SystemTime::now() + Duration::from_secs(3_600);
    let mut session = Record { id: Id::default(), data: [].into(), expiry_date: later.into() };
    here.create(&mut session).await?;
    assert_eq!(there.load(&session.id).await?, Some(session));

    println!("package: a new project has checked a resolver, taken a seat and shared a session");
    Ok(())
}
