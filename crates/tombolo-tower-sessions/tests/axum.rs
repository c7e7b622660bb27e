//! The store behind an axum service on each of three nodes.

use axum::{Router, routing::get};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tombolo::{Node, testing::Cluster};
use tombolo_tower_sessions::Store;
use tower_sessions::session::{Id, Record};
use tower_sessions::{Session, SessionManagerLayer, SessionStore};

async fn count(session: Session) -> String {
    let visits = session.get::<u32>("visits").await.unwrap().unwrap_or(0) + 1;
    session.insert("visits", visits).await.unwrap();
    format!("visit {visits}")
}

async fn serve(node: &Node) -> SocketAddr {
    let service = Router::new()
        .route("/", get(count))
        .route("/logout", get(async |session: Session| session.flush().await.unwrap()))
        .layer(SessionManagerLayer::new(Store::open(node, "sessions").await.unwrap()));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(axum::serve(listener, service).into_future());
    address
}

async fn request_page(address: SocketAddr, path: &str, cookie: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = format!("GET {path} HTTP/1.0\r\ncookie: {cookie}\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

#[tokio::test]
async fn a_session_follows_its_user_through_a_crash_and_a_logout_in_a_split() {
    let mut cluster = Cluster::start(3).await;
    let [a, b, c] = [serve(&cluster[0]).await, serve(&cluster[1]).await, serve(&cluster[2]).await];
    let first = request_page(a, "/", "").await;
    let cookie = first.split("set-cookie: ").nth(1).unwrap().split(';').next().unwrap();
    cluster.crash(0).await;
    assert!(request_page(b, "/", cookie).await.ends_with("visit 2"));
    cluster.split(&[1]).await;
    assert!(request_page(c, "/", cookie).await.ends_with("visit 3"));
    // The logout must have the later timestamp, and the clocks of two nodes may differ by some
    // milliseconds.
    tokio::time::sleep(Duration::from_millis(100)).await;
    request_page(b, "/logout", cookie).await;
    cluster.heal().await;
    assert!(request_page(c, "/", cookie).await.ends_with("visit 1"));
}

#[tokio::test]
async fn a_new_session_takes_no_id_that_is_in_use_and_an_expired_one_is_gone() {
    let cluster = Cluster::start(1).await;
    let store = Store::open(&cluster[0], "sessions").await.unwrap();
    let later = SystemTime::now() + Duration::from_secs(3_600);
    let mut one = Record { id: Id::default(), data: [].into(), expiry_date: later.into() };
    store.create(&mut one).await.unwrap();
    let mut other = one.clone();
    store.create(&mut other).await.unwrap();
    assert_ne!(one.id, other.id);
    one.expiry_date = SystemTime::UNIX_EPOCH.into();
    store.save(&one).await.unwrap();
    assert_eq!(store.load(&one.id).await.unwrap(), None);
    assert_eq!(store.load(&other.id).await.unwrap(), Some(other));
}

/// Creates a session of the user Ada, and returns its id.
async fn log_in(store: &Arc<Store>) -> Option<Id> {
    let login = Session::new(None, Arc::clone(store), None);
    login.insert("user", "ada").await.unwrap();
    login.save().await.unwrap();
    login.id()
}

async fn user_of(store: &Arc<Store>, id: Option<Id>) -> Option<String> {
    Session::new(id, Arc::clone(store), None).get("user").await.unwrap()
}

async fn two_stores(cluster: &Cluster) -> [Arc<Store>; 2] {
    let first = Store::open(&cluster[0], "sessions").await.unwrap();
    let second = Store::open(&cluster[1], "sessions").await.unwrap();
    [first, second].map(Arc::new)
}

#[tokio::test]
async fn a_running_request_does_not_undo_a_logout() {
    let cluster = Cluster::start(2).await;
    let stores = two_stores(&cluster).await;
    for (request_node, logout_node) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
        for cycles_id in [false, true] {
            let id = log_in(&stores[0]).await;
            let request = Session::new(id, Arc::clone(&stores[request_node]), None);
            request.insert("user", "ada lovelace").await.unwrap();
            request.save().await.unwrap();
            assert_eq!(user_of(&stores[logout_node], id).await.unwrap(), "ada lovelace");

            let logout = Session::new(id, Arc::clone(&stores[logout_node]), None);
            let ended = if cycles_id { logout.cycle_id().await } else { logout.flush().await };
            ended.unwrap();
            request.save().await.unwrap();
            for store in &stores {
                assert_eq!(user_of(store, id).await, None);
            }
        }
    }
}

#[tokio::test]
async fn a_logout_beats_an_earlier_save_that_it_has_not_seen() {
    let mut cluster = Cluster::start(2).await;
    let stores = two_stores(&cluster).await;
    let known_on_both_sides = log_in(&stores[0]).await;
    cluster.split(&[1]).await;
    let request = Session::new(known_on_both_sides, Arc::clone(&stores[0]), None);
    request.insert("last page", "/report").await.unwrap();
    request.save().await.unwrap();
    let known_on_one_side = log_in(&stores[0]).await;
    let untouched = log_in(&stores[0]).await;
    // The clocks of two nodes agree only within milliseconds.
    tokio::time::sleep(Duration::from_millis(100)).await;
    let logged_out = [known_on_both_sides, known_on_one_side];
    for id in logged_out {
        stores[1].delete(&id.unwrap()).await.unwrap();
    }
    cluster.heal().await;
    for store in &stores {
        assert_eq!(user_of(store, untouched).await.unwrap(), "ada");
        for id in logged_out {
            assert_eq!(user_of(store, id).await, None);
        }
    }
}
