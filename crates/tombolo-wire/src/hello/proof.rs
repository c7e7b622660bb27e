//! Proofs that a node knows the cluster's secret, without sending the secret.
//!
//! A proof is an HMAC of the handshake's *transcript*, the content of its first two messages, with
//! the secret as the key. The transcript includes the keys that both sides have chosen for this
//! connection, so a recorded proof is useless on another connection.

use super::{Hello, Refusal, Welcome, write_hello, write_welcome};
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use std::fmt;
use subtle::ConstantTimeEq;

/// The cost parameters of Argon2 in [`Secret::stretched`]: KiB of memory, and number of passes.
/// With these, a processor can try only a few dozen guesses of a secret per second. OWASP
/// recommends them as the minimum for passwords.
const STRETCHING: (u32, u32) = (19 * 1024, 2);

/// Shows that a node knows the cluster's secret, without revealing it: an HMAC-SHA256 of the
/// handshake's first two messages, with the secret as the key.
pub type Proof = [u8; 32];

/// A secret that the nodes of a cluster share. `Debug` does not print it.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Secret(Vec<u8>);

impl Secret {
    /// No secret. The node then links with all nodes that have none either.
    pub fn none() -> Secret {
        Secret::default()
    }

    /// True if there is a secret.
    pub fn is_some(&self) -> bool {
        !self.0.is_empty()
    }

    /// Derives a key from a human-chosen secret with Argon2, which takes some tens of milliseconds.
    /// An empty secret stays empty.
    ///
    /// An attacker can test guesses of the secret offline: against the proofs of a node that dials
    /// the attacker, and against the numbers of [`Secret::derive`]. Stretching makes each guess as
    /// slow as this function.
    pub fn stretched(&self) -> Secret {
        if !self.is_some() {
            return Secret::none();
        }
        let (memory, passes) = STRETCHING;
        let cost = argon2::Params::new(memory, passes, 1, None).expect("the parameters are valid");
        let stretch = argon2::Argon2::new(Default::default(), Default::default(), cost);
        let mut key = vec![0; 32];
        // Both nodes must derive the same key before they know anything about each other. So the
        // salt is a constant.
        stretch
            .hash_password_into(&self.0, b"tombolo secret 1", &mut key)
            .expect("a secret is shorter than 4 GiB");
        Secret(key)
    }

    /// Derives a number for `purpose` that only holders of the secret can compute. Without a
    /// secret, anybody can compute the number.
    pub fn derive(&self, purpose: &str) -> u64 {
        let [a, b, c, d, e, f, g, h, ..] = sign(self, purpose.as_bytes());
        u64::from_le_bytes([a, b, c, d, e, f, g, h])
    }
}

impl From<&str> for Secret {
    fn from(secret: &str) -> Secret {
        Secret(secret.as_bytes().to_vec())
    }
}

impl From<String> for Secret {
    fn from(secret: String) -> Secret {
        Secret(secret.into_bytes())
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_some() { "Secret(withheld)" } else { "Secret(none)" })
    }
}

/// The side that makes a proof. The role is included in the proof, so that a node's own proof
/// cannot be replayed to it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// The node that dialled the connection.
    Dialer,
    /// The node that accepted the connection.
    Acceptor,
}

/// Computes the proof by which the side `role` shows that it knows `secret`. The proof is valid
/// only for the connection that began with this `hello` and `welcome`.
pub fn proof(secret: &Secret, role: Role, hello: &Hello, welcome: &Welcome) -> Proof {
    sign(secret, &transcript(role, hello, welcome))
}

/// Computes the proof of `role` with each of the secrets, in their order.
pub fn prove(secrets: &[Secret], role: Role, hello: &Hello, welcome: &Welcome) -> Vec<Proof> {
    let transcript = transcript(role, hello, welcome);
    secrets.iter().map(|secret| sign(secret, &transcript)).collect()
}

/// Finds the secret that both sides have in common. Returns the index in `secrets` of the secret
/// that made the first valid proof in `claimed`. `role` is the role of the other side.
///
/// The comparison takes constant time, so its duration does not reveal how much of a proof is
/// right.
///
/// # Errors
///
/// [`Refusal::Secret`] if no proof is valid.
pub fn verify_proofs(
    secrets: &[Secret],
    role: Role,
    hello: &Hello,
    welcome: &Welcome,
    claimed: &[Proof],
) -> Result<usize, Refusal> {
    let right = prove(secrets, role, hello, welcome);
    // Stopping at the first match reveals which secret matched, but nothing about its content.
    let made = |claimed: &Proof| right.iter().position(|proof| proof.ct_eq(claimed).into());
    claimed.iter().find_map(made).ok_or(Refusal::Secret)
}

fn sign(secret: &Secret, transcript: &[u8]) -> Proof {
    let mut mac = Hmac::<Sha256>::new_from_slice(&secret.0).expect("a key may have any length");
    mac.update(transcript);
    mac.finalize().into_bytes().into()
}

/// The bytes that a proof covers: the role and every field of both messages. Each field has a fixed
/// size or is preceded by its length, so that different handshakes never have the same bytes.
fn transcript(role: Role, hello: &Hello, welcome: &Welcome) -> Vec<u8> {
    // The label keeps these hashes apart from those of `Secret::derive`.
    let mut out = b"tombolo handshake 3".to_vec();
    out.push(match role {
        Role::Dialer => 1,
        Role::Acceptor => 2,
    });
    write_hello(&mut out, hello);
    write_welcome(&mut out, welcome);
    out
}
