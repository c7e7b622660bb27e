//! The recipes of `docs/how-to/recipes/` and the programs of the first tutorial, on three nodes.
//!
//! Each test creates its tables with the commands of the page, and checks what the page says about
//! a network partition. The Python and the Node.js programs share a cluster and its partition.

use std::fs;
use std::io::{PipeWriter, Write};
use std::path::Path;

use rustix::process::Signal;
use tempfile::TempDir;
use tombolo_cli::client::{Client, Reply};

use crate::clients::run;
use crate::common::{
    Node, Process, WAIT_TIMEOUT, free_ports, trio, wait_for, wait_until, wait_until_equal,
    wait_until_healthy,
};
use crate::examples::{example, file, languages};
use crate::healing::{heal, split};

/// The two sides of [`split`], by one node of each.
const MAJORITY: usize = 0;
const MINORITY: usize = 2;

fn page(path: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs").join(path)).unwrap()
}

/// Sends a command to a database.
pub fn call(node: &Node, database: u8, line: &str) -> Reply {
    let mut client = Client::connect(&node.resp(), WAIT_TIMEOUT).unwrap();
    assert_eq!(client.call(&["SELECT", &database.to_string()]).unwrap().error(), None);
    client.call(&line.split(' ').collect::<Vec<_>>()).unwrap()
}

/// Creates the table of a page, with the page's own command.
pub fn set_up(path: &str, nodes: &[Node]) {
    let text = page(path);
    let mut commands = text.lines().filter_map(|line| line.strip_prefix("$ redis-cli -p 7379 "));
    let create = commands.find(|command| command.starts_with("TOMBOLO CREATE ")).unwrap();
    assert_eq!(call(&nodes[0], 0, create), Reply::Simple("OK".into()), "{create}");
    wait_until_equal(nodes);
}

/// Starts three nodes with data directories, and waits until all vote for the table of a page.
fn strict_trio(path: &str) -> ([Node; 3], TempDir) {
    let disks = tempfile::tempdir().unwrap();
    let ports = [(); 3].map(|()| free_ports(3));
    let join = ports.map(|port| format!("127.0.0.1:{}", port + 2)).join(",");
    let nodes = [0, 1, 2].map(|at| {
        let disk = format!("--data-dir={}/{at}", disks.path().display());
        let arguments = ["--fault-injection", "--join", &join, &disk];
        Node::start_on(ports[at], &format!("n{}", at + 1), &arguments)
    });
    wait_until_healthy(&nodes);
    set_up(path, &nodes);
    wait_until("three voters", || {
        let group = nodes[0].status().and_then(|status| status.strict).unwrap_or_default();
        group.voters().filter(|voter| voter.lag == Some(0)).count() == 3
    });
    (nodes, disks)
}

/// Waits until a node serves a strict database. After a partition, that can take an election.
fn wait_until_served(node: &Node, database: u8) {
    wait_until("a majority", || call(node, database, "SET probe 1").error().is_none());
}

/// Waits for the end of a program, and checks that it has failed for lack of a majority.
fn assert_refused(mut program: Process) {
    assert_eq!(program.wait().code(), Some(1));
    let output = program.output();
    let errors = ["failed: TRYAGAIN", "failed: TryAgainError", "UNCERTAIN"];
    assert!(errors.iter().any(|error| output.contains(error)), "{output}");
    assert!(output.starts_with("failed: "), "{output}");
}

#[test]
fn each_page_contains_its_programs() {
    for (path, program) in [
        ("how-to/local-reads.md", "mirror"),
        ("how-to/recipes/job-queue.md", "jobs"),
        ("how-to/recipes/lock.md", "lock"),
        ("how-to/recipes/presence.md", "presence"),
        ("how-to/recipes/rate-limiter.md", "limiter"),
        ("how-to/recipes/session-store.md", "sessions"),
        ("tutorials/redis-client.md", "visits"),
    ] {
        for (language, ending) in [("python", "py"), ("js", "js")] {
            let text = fs::read_to_string(file(&format!("{program}.{ending}"))).unwrap();
            let block = format!("```{language}\n{text}```");
            assert!(page(path).contains(&block), "{path} lacks examples/{program}.{ending}");
        }
    }
}

#[test]
fn a_program_that_cannot_select_its_database_writes_nothing() {
    let nodes = [Node::start("n1", &[])];
    nodes[0].wait_until_ready();
    assert_eq!(call(&nodes[0], 0, "ACL SETUSER default -select").error(), None);
    for ending in languages() {
        let mut limiter = Process::start(example(&format!("limiter.{ending}"), &nodes, "ada 1"));
        assert!(!limiter.wait().success());
        assert_eq!(nodes[0].call(&["DBSIZE"]), Reply::Integer(0));
    }
}

#[test]
fn sessions_work_on_both_sides_and_a_logout_wins_after_the_heal() {
    let nodes = trio(&["--fault-injection"]);
    set_up("how-to/recipes/session-store.md", &nodes);
    let run_program = |ending: &str, at: usize, args: &str| {
        run(example(&format!("sessions.{ending}"), &nodes[at..=at], args)).trim().to_owned()
    };
    let whoami = |ending, at, token: &str| run_program(ending, at, &format!("whoami {token}"));
    let adas: Vec<_> = languages().map(|it| (it, run_program(it, MAJORITY, "login ada"))).collect();
    for (ending, ada) in &adas {
        assert_eq!(call(&nodes[0], 1, &format!("EXPIRE session:{ada} 600")), Reply::Integer(1));
        assert_eq!(whoami(*ending, 1, ada), "ada");
        let ttl = call(&nodes[1], 1, &format!("TTL session:{ada}"));
        assert!(matches!(ttl, Reply::Integer(601..)), "the expiry does not slide: {ttl:?}");
    }
    wait_until_equal(&nodes);

    split(&nodes);
    let mut bobs = Vec::new();
    for (ending, ada) in &adas {
        let bob = run_program(ending, MINORITY, "login bob");
        assert_eq!(whoami(*ending, MAJORITY, &bob), "not logged in");
        assert_eq!(run_program(ending, MAJORITY, &format!("logout {ada}")), "logged out");
        assert_eq!(whoami(*ending, MINORITY, ada), "ada");
        bobs.push(bob);
    }

    heal(&nodes);
    wait_until_healthy(&nodes);
    for ((ending, ada), bob) in adas.iter().zip(&bobs) {
        let exists = |node, token| call(node, 1, &format!("EXISTS session:{token}"));
        let has_merged =
            |node| [exists(node, ada), exists(node, bob)] == [0, 1].map(Reply::Integer);
        wait_until("the merge", || nodes.iter().all(has_merged));
        assert_eq!(whoami(*ending, MINORITY, ada), "not logged in");
        assert_eq!(whoami(*ending, MAJORITY, bob), "bob");
    }
}

#[test]
fn the_limit_is_exact_but_holds_for_each_side_of_a_partition() {
    let nodes = trio(&["--fault-injection"]);
    set_up("how-to/recipes/rate-limiter.md", &nodes);
    let start = |ending: &str, at: usize, user: &str, requests: usize| {
        let args = format!("{user}-{ending} {requests}");
        Process::start(example(&format!("limiter.{ending}"), &nodes[at..=at], &args))
    };
    let allowed = |mut program: Process| {
        assert!(program.wait().success());
        program.output().matches("allowed").count()
    };
    for ending in languages() {
        let at_once = [0, 1, 2].map(|at| start(ending, at, "ada", 20));
        assert_eq!(at_once.map(allowed).iter().sum::<usize>(), 5);
        // A later request must not prolong the window.
        assert_eq!(allowed(start(ending, 1, "bob", 1)), 1);
        assert_eq!(
            call(&nodes[1], 2, &format!("EXPIRE limit:bob-{ending} 400")),
            Reply::Integer(1)
        );
        assert_eq!(allowed(start(ending, 1, "bob", 1)), 1);
    }
    wait_until_equal(&nodes);

    split(&nodes);
    for ending in languages() {
        let sides = [MAJORITY, MINORITY].map(|at| start(ending, at, "bob", 4));
        assert_eq!(sides.map(allowed), [3, 3]);
    }

    heal(&nodes);
    wait_until_healthy(&nodes);
    for ending in languages() {
        let count = |node| call(node, 2, &format!("GET limit:bob-{ending}"));
        wait_until("the sum", || nodes.iter().all(|node| count(node).bytes() == Some(b"10")));
        assert_eq!(allowed(start(ending, 1, "bob", 1)), 0);
        let ttl = |user| call(&nodes[1], 2, &format!("TTL limit:{user}-{ending}"));
        assert!(matches!(ttl("ada"), Reply::Integer(1..=600)));
        assert!(matches!(ttl("bob"), Reply::Integer(1..=400)));
    }
}

/// Starts the lock program. It works until the returned input is dropped.
fn start_holder(ending: &str, node: &Node, text: &str) -> (Process, PipeWriter) {
    let (reader, mut input) = std::io::pipe().unwrap();
    input.write_all(text.as_bytes()).unwrap();
    let mut command = example(&format!("lock.{ending}"), std::slice::from_ref(node), "");
    command.stdin(reader);
    (Process::start(command), input)
}

#[test]
fn only_the_majority_grants_the_lock_and_an_old_token_is_refused() {
    let (nodes, _disks) = strict_trio("how-to/recipes/lock.md");
    let mut tokens = 1..;
    let mut slow = Vec::new();
    for (ending, token) in languages().zip(&mut tokens) {
        // Only the lock of the last slow holder expires, which saves a wait.
        assert_eq!(call(&nodes[MINORITY], 3, "DEL lock:report").error(), None);
        let (holder, input) = start_holder(ending, &nodes[MINORITY], "old");
        holder.wait_for_output(&format!("token {token}: got the lock"));
        slow.push((holder, input, token));
    }

    split(&nodes);
    let cut_off: Vec<_> = languages().map(|it| start_holder(it, &nodes[MINORITY], "").0).collect();
    wait_until_served(&nodes[MAJORITY], 3);
    for (ending, token) in languages().zip(&mut tokens) {
        let mut holder = start_holder(ending, &nodes[MAJORITY], "new").0;
        assert!(holder.wait().success());
        assert_eq!(holder.output(), format!("token {token}: got the lock\ntoken {token}: saved\n"));
        assert_eq!(call(&nodes[MAJORITY], 3, "EXISTS lock:report"), Reply::Integer(0));
    }
    cut_off.into_iter().for_each(assert_refused);

    heal(&nodes);
    wait_until_healthy(&nodes);
    wait_until_served(&nodes[MINORITY], 3);
    // The slow holders must neither overwrite the report, nor release the lock of another holder.
    assert_eq!(call(&nodes[0], 3, "SET lock:report other").error(), None);
    for (mut holder, input, token) in slow {
        drop(input);
        assert!(holder.wait().success());
        assert!(holder.output().ends_with(&format!("token {token}: refused\n")));
        assert_eq!(call(&nodes[0], 3, "HGET report text").bytes(), Some(&b"new"[..]));
        assert_eq!(call(&nodes[0], 3, "GET lock:report").bytes(), Some(&b"other"[..]));
    }
}

#[test]
fn a_job_survives_a_crashed_worker_and_a_partition() {
    let path = "how-to/recipes/job-queue.md";
    let (nodes, _disks) = strict_trio(path);
    let create_group = "XGROUP CREATE jobs workers 0 MKSTREAM";
    assert!(page(path).contains(&format!("-n 7 {create_group}\n")));
    assert_eq!(call(&nodes[0], 7, create_group).error(), None);
    let jobs = |ending: &str, at: usize, args: &str| {
        example(&format!("jobs.{ending}"), &nodes[at..=at], args)
    };
    // Each of these workers takes a job, and is killed in the middle of it.
    for ending in languages() {
        assert_eq!(run(jobs(ending, 1, "add old")), "added old\n");
    }
    let crashing: Vec<_> =
        languages().map(|it| Process::start(jobs(it, MINORITY, "work slow 3600"))).collect();
    crashing.iter().for_each(|worker| worker.wait_for_output("slow started old"));
    drop(crashing);

    split(&nodes);
    let start = |at, args| languages().map(|it| Process::start(jobs(it, at, args))).collect();
    let refused: Vec<Process> = start(MINORITY, "add refused");
    let cut_off: Vec<Process> = start(MINORITY, "work cut-off 0");
    wait_until_served(&nodes[MAJORITY], 7);
    for ending in languages() {
        run(jobs(ending, MAJORITY, "add new"));
        let worker = Process::start(jobs(ending, MAJORITY, "work quick 0"));
        worker.wait_for_output("quick finished new");
        // Each worker takes over one abandoned job, which is aged here to save the wait.
        let pending = call(&nodes[MAJORITY], 7, "XPENDING jobs workers - + 1 slow");
        for entry in pending.elements() {
            let id = std::str::from_utf8(entry.elements()[0].bytes().unwrap()).unwrap();
            call(&nodes[MAJORITY], 7, &format!("XCLAIM jobs workers slow 0 {id} IDLE 60000"));
            worker.wait_for_output("quick finished old");
        }
    }
    refused.into_iter().for_each(assert_refused);
    for worker in &cut_off {
        worker.wait_for_output("cut-off will retry: ");
        assert!(!worker.output().contains("started"));
    }

    heal(&nodes);
    wait_until_healthy(&nodes);
    wait_until_served(&nodes[MINORITY], 7);
    for (ending, worker) in languages().zip(cut_off.iter()) {
        // The workers compete, so add jobs until this one has had its turn.
        wait_until("a job after the heal", || {
            run(jobs(ending, MINORITY, "add late"));
            worker.output().contains("cut-off finished late")
        });
    }
    wait_until("an empty queue", || call(&nodes[1], 7, "XLEN jobs") == Reply::Integer(0));
}

fn wait_for_room(nodes: &[Node], room: &str, users: &[&str]) {
    for node in nodes {
        wait_until(&format!("{users:?} in {room}"), || {
            let reply = call(node, 4, &format!("SMEMBERS {room}"));
            let mut present: Vec<_> = reply.elements().iter().filter_map(Reply::bytes).collect();
            present.sort_unstable();
            reply.error().is_none() && present.into_iter().eq(users.iter().map(|it| it.as_bytes()))
        });
    }
}

fn latest_lease(server: &Process) -> String {
    wait_for("a lease", || {
        let output = server.output();
        Some(output.rsplit_once("entered with lease ")?.1.split_once('\n')?.0.to_owned())
    })
}

#[test]
fn users_are_present_for_as_long_as_their_server_lives() {
    let nodes = trio(&["--fault-injection"]);
    set_up("how-to/recipes/presence.md", &nodes);
    // Each language has a room of its own, which is named after the ending of its files.
    let serve = |nodes: &[Node], users: &str| -> Vec<Process> {
        let command =
            |it| example(&format!("presence.{it}"), nodes, &format!("serve {it} {users}"));
        languages().map(command).map(Process::start).collect()
    };
    let all_show = |nodes: &[Node], users: &[&str]| {
        languages().for_each(|room| wait_for_room(nodes, room, users));
    };
    let first = serve(&nodes[..2], "ada bob");
    let _last = serve(&nodes[2..], "bob eve");
    let crashing = serve(&nodes[1..2], "joe");
    all_show(&nodes, &["ada", "bob", "eve", "joe"]);

    drop(crashing);
    split(&nodes);
    all_show(&nodes[..2], &["ada", "bob"]);
    all_show(&nodes[2..], &["bob", "eve"]);
    heal(&nodes);
    all_show(&nodes, &["ada", "bob", "eve"]);
    wait_until_healthy(&nodes);

    // The first servers move to n2. They learn there that their leases have ended.
    let leases: Vec<String> = first.iter().map(latest_lease).collect();
    nodes[0].process.signal(Signal::KILL);
    for lease in &leases {
        let revoke = format!("TOMBOLO LEASE REVOKE {lease}");
        wait_until(&revoke, || call(&nodes[1], 4, &revoke).error().is_none());
    }
    for (server, lease) in first.iter().zip(&leases) {
        wait_until("a new lease", || latest_lease(server) != *lease);
    }
    all_show(&nodes[1..], &["ada", "bob", "eve"]);
    for room in languages() {
        let who = example(&format!("presence.{room}"), &nodes[1..2], &format!("who {room}"));
        assert_eq!(run(who), format!("in {room}: ada bob eve\n"));
    }
}

#[test]
fn the_counter_of_the_tutorial_goes_on_after_its_node_is_killed() {
    let nodes = trio(&[]);
    set_up("tutorials/redis-client.md", &nodes);
    let start =
        |it| Process::start(example(&format!("visits.{it}"), &nodes[..1], &nodes[1].resp()));
    let counters: Vec<Process> = languages().map(start).collect();
    let wait_for_visits = |node: &Node| {
        let counted = format!("{} counted visit", node.resp());
        counters.iter().for_each(|counter| counter.wait_for_output(&counted));
    };
    wait_for_visits(&nodes[0]);
    nodes[0].process.signal(Signal::KILL);
    wait_for_visits(&nodes[1]);
    let output: String = counters.iter().map(Process::output).collect();
    let mut visits: Vec<_> = output.lines().filter_map(|it| it.split_once(" visit ")).collect();
    visits.sort_unstable_by_key(|(_, number)| *number);
    assert!(visits.windows(2).all(|pair| pair[0].1 != pair[1].1), "a repeated number:\n{output}");
}
