//! Compares one table on all nodes, and finds the first key that differs.
//!
//! A digest divides the keys of a table into *parts* by their hashes, and has one checksum for each
//! part. If part 7 differs between n1 and n2, only the checksums of the keys in part 7 are fetched.
//! So the data itself never crosses the network.

use std::collections::BTreeMap;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use base64::prelude::{BASE64_STANDARD, Engine};
use serde::Serialize;
use tombolo_server::http::view::{DigestPartView, DigestView, KeyChecksumView};

use super::nodes::ComparedNode;
use crate::client::{ApiError, STATUS_TIMEOUT, percent_encoded};
use crate::progress::Progress;
use crate::status::blocked_peers;
use crate::timeouts::{FIRST_KEY_SEARCH_TIMEOUT, VERIFY_EXPIRY_MARGIN};

/// Result of the comparison of one table.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(tag = "result", rename_all = "snake_case")]
pub(crate) enum TableResult {
    /// All nodes hold the same data.
    Equal {
        /// Checksum of the data.
        fingerprint: String,
    },
    /// No conclusion is possible, for example because the nodes have not applied the same writes.
    NotComparable {
        /// The reasons why the nodes cannot be compared, as text.
        why: Vec<String>,
    },
    /// The nodes have seen the same writes, and yet hold different data.
    Different {
        /// The first key that differs, in the order of bytes.
        first: Option<FirstKey>,
    },
}

/// The first key of a table that differs between nodes.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct FirstKey {
    /// The key as text.
    pub(crate) key: String,
    /// The exact bytes of the key.
    pub(crate) key_base64: String,
    /// Checksum of the key's records on each node, or `None` where the key is missing.
    pub(crate) nodes: BTreeMap<String, Option<String>>,
    /// False if the time ran out before all parts were searched, so that an earlier key may differ,
    /// too.
    pub(crate) certain: bool,
}

/// The digests of one table on all nodes, fetched one after the other.
pub(super) struct DigestSet<'a> {
    nodes: &'a [ComparedNode],
    table: &'a str,
    /// Records that expire before this time, in Unix milliseconds, are not compared.
    expiry_cutoff: u128,
    digests: Vec<Result<DigestView, ApiError>>,
}

/// A node's version vector for the table, and the checksums of the table's parts.
type Checksums<'a> = (&'a BTreeMap<String, u64>, &'a [String]);

impl<'a> DigestSet<'a> {
    pub(super) fn fetch(
        nodes: &'a [ComparedNode],
        table: &'a str,
        progress: &Progress,
    ) -> DigestSet<'a> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        // All nodes use the same moment, so that each leaves out the same records.
        let expiry_cutoff = (now + VERIFY_EXPIRY_MARGIN).as_millis();
        DigestSet::fetch_with_cutoff(nodes, table, expiry_cutoff, |node| {
            progress.advance(node.records(table))
        })
    }

    /// Fetches the digests, without the records that expire before `expiry_cutoff`. Calls
    /// `on_reply` after each node.
    fn fetch_with_cutoff(
        nodes: &'a [ComparedNode],
        table: &'a str,
        expiry_cutoff: u128,
        on_reply: impl Fn(&ComparedNode),
    ) -> DigestSet<'a> {
        let path = format!("digest?table={}&lasting={expiry_cutoff}", percent_encoded(table));
        let mut digests = Vec::new();
        for node in nodes {
            digests.push(node.api.get(&path));
            on_reply(node);
        }
        DigestSet { nodes, table, expiry_cutoff, digests }
    }

    /// Compares the digests. They need not be from the same moment: each states the writes that it
    /// covers, and only digests that cover the same writes are compared.
    pub(super) fn result(&self) -> TableResult {
        let mut why = Vec::new();
        let mut digests = Vec::new();
        for (node, digest) in self.nodes.iter().zip(&self.digests) {
            match digest {
                Ok(digest) => digests.push((node.name.as_str(), digest)),
                Err(error) => why.push(format!("{}: {error}", node.name)),
            }
        }
        // All nodes must be equal, so one missing digest makes the result unknown.
        if why.is_empty() { compare_digests(&digests) } else { TableResult::NotComparable { why } }
    }

    /// The final result for the table: with the first key that differs, or with all known reasons
    /// why the nodes cannot be compared.
    pub(super) fn final_result(&self) -> TableResult {
        match self.result() {
            TableResult::Different { .. } => self.first_key(),
            TableResult::NotComparable { mut why } => {
                why.extend(self.blocked_merges());
                TableResult::NotComparable { why }
            }
            equal @ TableResult::Equal { .. } => equal,
        }
    }

    fn first_key(&self) -> TableResult {
        // Flattening loses nothing: with a missing digest, the result would not have been
        // `Different`.
        let digests: Vec<&DigestView> = self.digests.iter().flatten().collect();
        let deadline = Instant::now() + FIRST_KEY_SEARCH_TIMEOUT;
        let mut first: Option<(Vec<u8>, FirstKey)> = None;
        let mut certain = true;
        for part in differing_parts(&digests) {
            if Instant::now() >= deadline {
                certain = false;
                break;
            }
            let table = percent_encoded(self.table);
            let expiry_cutoff = self.expiry_cutoff;
            let path = format!("digest?table={table}&part={part}&lasting={expiry_cutoff}");
            let mut lists = Vec::new();
            for node in self.nodes {
                match node.api.get::<DigestPartView>(&path) {
                    Ok(view) => lists.push((node.name.clone(), view.keys)),
                    Err(error) => {
                        let why = vec![format!("{}: {error}", node.name)];
                        return TableResult::NotComparable { why };
                    }
                }
            }
            let found = first_difference(lists);
            // Parts divide the keys by their hashes, so the first key can be in any of them.
            first = [first, found].into_iter().flatten().min_by(|one, other| one.0.cmp(&other.0));
        }
        // Fetch the digests again to see if the table was written during the search. If so, the
        // difference may be a write in transit.
        if DigestSet::fetch_with_cutoff(self.nodes, self.table, self.expiry_cutoff, |_| {})
            .checksums()
            != self.checksums()
        {
            let why =
                vec!["the table changed during the search for the first difference".to_owned()];
            return TableResult::NotComparable { why };
        }
        TableResult::Different { first: first.map(|(_, key)| FirstKey { certain, ..key }) }
    }

    /// Returns the version vector and the part checksums of each node, or `None` for a node whose
    /// request failed.
    fn checksums(&self) -> Vec<Option<Checksums<'_>>> {
        let digests = self.digests.iter().map(|digest| digest.as_ref().ok());
        digests.map(|digest| digest.map(|digest| (&digest.seen, &digest.parts[..]))).collect()
    }

    /// Describes the blocked merges of the table, which would explain why nodes are behind.
    fn blocked_merges(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for node in self.nodes {
            // A node that does not respond is reported as such elsewhere.
            let Ok(view) = node.api.status(STATUS_TIMEOUT) else { continue };
            let table = view.tables.iter().find(|table| table.name == self.table);
            if let Some(peers) =
                table.filter(|table| !table.pending_merges.is_empty()).map(blocked_peers)
            {
                lines.push(format!(
                    "the merge between {} and {peers} is blocked: see `tombolo preview --http {}`",
                    node.name,
                    node.api.address()
                ));
            }
        }
        lines
    }
}

/// Compares digests. Each comes with the name of its node.
pub(super) fn compare_digests(digests: &[(&str, &DigestView)]) -> TableResult {
    let mut all: BTreeMap<&str, u64> = BTreeMap::new();
    // Compute the union of the version vectors: the newest write of each origin that any node has
    // applied.
    for (origin, seen) in digests.iter().flat_map(|(_, digest)| &digest.seen) {
        let highest = all.entry(origin).or_default();
        *highest = (*highest).max(*seen);
    }
    let behind = digests.iter().filter_map(|(name, digest)| {
        let missing = |(origin, highest): (&&str, &u64)| {
            highest.saturating_sub(digest.seen.get(*origin).copied().unwrap_or(0))
        };
        let lacks = all.iter().map(missing).fold(0, u64::saturating_add);
        let writes = if lacks == 1 { "write" } else { "writes" };
        (lacks > 0).then(|| format!("{name} is behind by {lacks} {writes}"))
    });
    let behind: Vec<String> = behind.collect();
    if !behind.is_empty() {
        return TableResult::NotComparable { why: behind };
    }
    let Some((_, first)) = digests.first() else {
        return TableResult::NotComparable { why: vec!["no node was compared".to_owned()] };
    };
    // The fingerprint is consistent with `seen` even during writes, but includes expired records
    // until they are swept. The parts exclude those records, so a match of either is enough.
    let has_same_fingerprint = |one: &DigestView| one.fingerprint == first.fingerprint;
    let has_same_parts = |one: &DigestView| one.parts == first.parts;
    if digests.iter().all(|(_, digest)| has_same_fingerprint(digest))
        || digests.iter().all(|(_, digest)| has_same_parts(digest))
    {
        return TableResult::Equal { fingerprint: first.fingerprint.clone() };
    }
    // Part checksums that were computed during writes are not a consistent snapshot.
    if digests.iter().any(|(_, digest)| !digest.at_rest) {
        return TableResult::NotComparable {
            why: vec!["clients are writing to the table".to_owned()],
        };
    }
    TableResult::Different { first: None }
}

/// The indexes of the parts that are not equal in all digests.
pub(super) fn differing_parts(digests: &[&DigestView]) -> Vec<usize> {
    let count = digests.iter().map(|digest| digest.parts.len()).max().unwrap_or(0);
    let differs = |part: &usize| {
        let checksums = digests.iter().map(|digest| digest.parts.get(*part));
        checksums.collect::<Vec<_>>().windows(2).any(|pair| pair[0] != pair[1])
    };
    (0..count).filter(differs).collect()
}

/// The first key, in the order of bytes, whose checksums are not equal on all nodes.
pub(super) fn first_difference(
    lists: Vec<(String, Vec<KeyChecksumView>)>,
) -> Option<(Vec<u8>, FirstKey)> {
    // Each key begins as missing on every node, so that a missing one shows as a difference.
    let nodes: BTreeMap<String, Option<String>> =
        lists.iter().map(|(name, _)| (name.clone(), None)).collect();
    let mut keys: BTreeMap<Vec<u8>, FirstKey> = BTreeMap::new();
    for (name, list) in lists {
        for found in list {
            let bytes = BASE64_STANDARD.decode(&found.key_base64).unwrap_or_default();
            let entry = keys.entry(bytes).or_insert_with(|| FirstKey {
                key: found.key,
                key_base64: found.key_base64,
                nodes: nodes.clone(),
                certain: true,
            });
            entry.nodes.insert(name.clone(), Some(found.sum));
        }
    }
    let differs = |(_, key): &(Vec<u8>, FirstKey)| {
        let checksums: Vec<_> = key.nodes.values().collect();
        checksums.windows(2).any(|pair| pair[0] != pair[1])
    };
    keys.into_iter().find(differs)
}
