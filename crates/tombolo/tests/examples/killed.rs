//! The examples of services, each as three processes of which the leader is killed.

use crate::process::{ExampleProcess, three, three_with, until};
use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

/// Returns the status code and the body of the response.
fn http(address: &str, request: &str, body: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(address).unwrap();
    let head = format!("{request} HTTP/1.1\r\nhost: {address}\r\nconnection: close");
    write!(stream, "{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
}

#[test]
fn a_session_outlives_the_node_of_its_login() {
    let mut nodes = three("sessions");
    let [at_a, at_b, at_c] = nodes.each_mut().map(|node| node.after("serving http://"));
    let [a, _b, _c] = nodes;
    let (status, token) = http(&at_a, "POST /sessions", "ada");
    assert_eq!(status, 200, "{token}");
    a.kill();

    let look_up = format!("GET /sessions/{token}");
    assert_eq!(http(&at_b, &look_up, ""), (200, "ada".to_owned()));
    assert_eq!(http(&at_c, &look_up, ""), (200, "ada".to_owned()));
    assert_eq!(http(&at_b, &format!("DELETE /sessions/{token}"), "").0, 200);
    assert_eq!(http(&at_c, &look_up, "").0, 401);
}

#[test]
fn the_users_of_a_killed_node_leave_their_rooms() {
    let [mut a, mut b, mut c] = three("presence");
    let lists = |node: &mut ExampleProcess, users: &str| {
        until(users, || node.request("list hall", "in hall: ") == users);
    };
    a.send_line("enter hall ada");
    a.send_line("enter hall grace");
    b.send_line("enter hall grace");
    c.send_line("enter hall edsger");
    c.send_line("enter hallway alan");
    lists(&mut b, "ada edsger grace");
    lists(&mut c, "ada edsger grace");
    a.kill();

    lists(&mut b, "edsger grace");
    c.send_line("leave hall edsger");
    lists(&mut b, "grace");
    lists(&mut c, "grace");
}

#[test]
fn a_flag_outlives_the_node_that_set_it() {
    let mut nodes = three("feature_flags");
    for node in &mut nodes {
        assert_eq!(node.request("reviews", "reviews is on for "), "0 of 1000 users");
    }
    let [mut a, mut b, mut c] = nodes;
    a.request("reviews 25", "reviews is set");
    a.kill();

    assert_eq!(b.request("reviews", "reviews is on for "), "250 of 1000 users");
    c.request("reviews 0", "reviews is set");
    assert_eq!(b.request("reviews", "reviews is on for "), "0 of 1000 users");
}

/// Makes `each` requests of a user on every node at once, and counts those that pass.
fn passing(nodes: &mut [&mut ExampleProcess], user: &str, each: usize) -> usize {
    for _ in 0..each {
        nodes.iter_mut().for_each(|node| node.send_line(user));
    }
    let mut answers = Vec::new();
    for node in nodes {
        answers.extend((0..each).map(|_| node.after(&format!("{user} "))));
    }
    assert!(answers.iter().all(|it| it == "passes" || it == "is refused"), "{answers:?}");
    answers.iter().filter(|it| *it == "passes").count()
}

#[test]
fn ten_of_thirty_requests_pass_and_a_new_leader_counts_on() {
    let [mut a, mut b, mut c] = three("rate_limiter");
    assert_eq!(passing(&mut [&mut a, &mut b, &mut c], "ada", 10), 10);
    assert_eq!(passing(&mut [&mut a, &mut b, &mut c], "grace", 2), 6);
    a.kill();

    b.after("linked with [c]");
    c.after("linked with [b]");
    assert_eq!(passing(&mut [&mut b, &mut c], "grace", 15), 4);
}

#[test]
fn the_job_of_a_killed_worker_is_done_by_another() {
    check_job_of_ended_worker(ExampleProcess::kill);
}

/// Ends a worker in the middle of a job, and checks that the other workers finish all jobs.
pub fn check_job_of_ended_worker(end: impl FnOnce(ExampleProcess)) {
    let [mut a, mut b, mut c] = three_with("job_queue", |name, command| {
        // The worker on `a` never finishes its first job.
        command.env("WORK", if name == "a" { "3600000" } else { "50" });
    });
    let mut open = BTreeSet::new();
    let mut has_begun = false;
    until("the worker on a has begun one of many jobs", || {
        let job = format!("job {}", open.len());
        open.insert(b.request(&job, "queued "));
        has_begun |= a.take("began ").is_some();
        has_begun && open.len() >= 20
    });
    end(a);

    until("every job is finished", || {
        while let Some(job) = b.take("finished ").or_else(|| c.take("finished ")) {
            open.remove(&job);
        }
        open.is_empty()
    });
}

#[test]
fn the_lock_of_a_killed_holder_goes_to_the_others() {
    let [mut a, mut b, mut c] = three("lock");
    a.request("3600", "holding");
    b.request("0", "waiting");
    c.request("0", "waiting");
    // Time to take a lock that does not exclude them.
    std::thread::sleep(Duration::from_millis(500));
    assert_eq!([b.take("holding"), c.take("holding")], [None, None]);
    a.kill();

    b.after("finished");
    c.after("finished");
}
