//! A client that speaks HTTP by hand.

use std::{
    io::{Read, Write},
    net::SocketAddr,
};

use serde_json::Value;

use super::wire::Wire;

/// The status code and the body of one request. It is addressed to the host of `headers`, if that
/// has one.
pub fn request(
    address: SocketAddr,
    method: &str,
    path: &str,
    headers: &str,
    body: &str,
) -> (u16, String) {
    let mut stream = Wire::connect(address);
    let has_host = headers.contains("Host:");
    let host = if has_host { String::new() } else { format!("Host: {address}\r\n") };
    let head = format!(
        "{method} {path} HTTP/1.1\r\n{host}Connection: close\r\n{headers}\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    );
    // The server may refuse a body before all of it is sent.
    let _ = stream.write_all(head.as_bytes());
    let mut response = Vec::new();
    stream.read_to_end(&mut response).unwrap();
    let response = String::from_utf8_lossy(&response).into_owned();
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or_else(|| panic!("{response:?}"));
    (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
}

fn json(response: (u16, String)) -> (u16, Value) {
    let (code, body) = response;
    (code, serde_json::from_str(&body).unwrap_or_else(|error| panic!("{error} in {body}")))
}

pub fn get(address: SocketAddr, path: &str) -> (u16, Value) {
    json(request(address, "GET", path, "", ""))
}

/// Posts an object. For null the body is empty.
pub fn post(address: SocketAddr, path: &str, body: Value) -> (u16, Value) {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    json(request(address, "POST", path, "Content-Type: application/json\r\n", &body))
}

/// Expects an error with this status code, whose text contains all `parts`.
#[track_caller]
pub fn refused(response: (u16, Value), code: u16, parts: &[&str]) {
    let error = response.1["error"].as_str().unwrap_or_else(|| panic!("{response:?}"));
    assert_eq!(response.0, code, "{error}");
    for part in parts {
        assert!(error.contains(part), "{part:?} is not in {error:?}");
    }
}
