//! Links that are authenticated by certificates instead of the secret.

use crate::common::{builder, equal, tables, until, until_healthy};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use std::fs;
use std::path::PathBuf;
use tempfile::TempDir;
use tombolo::{Node, NodeBuilder};

/// A CA, with the files of the certificates that it has issued.
struct TestCa {
    dir: TempDir,
    issuer: Issuer<'static, KeyPair>,
}

impl TestCa {
    fn new() -> TestCa {
        let dir = tempfile::tempdir().unwrap();
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        fs::write(dir.path().join("ca"), params.self_signed(&key).unwrap().pem()).unwrap();
        TestCa { dir, issuer: Issuer::new(params, key) }
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Issues a certificate, which replaces any older certificate for that name.
    fn issue(&self, name: &str) {
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new(vec![name.to_owned()]).unwrap();
        let issued = params.signed_by(&key, &self.issuer).unwrap();
        fs::write(self.file(&format!("{name}-key")), key.serialize_pem()).unwrap();
        fs::write(self.file(name), issued.pem()).unwrap();
    }

    /// Settings of a node with a certificate of this CA.
    fn node(&self, name: &str) -> NodeBuilder {
        self.node_that_trusts(name, self)
    }

    /// Settings of a node that has a certificate of this CA, but trusts another CA.
    fn node_that_trusts(&self, name: &str, trusted: &TestCa) -> NodeBuilder {
        self.issue(name);
        let key = self.file(&format!("{name}-key"));
        builder(name).certificate(self.file(name), key, trusted.file("ca"))
    }
}

async fn join(node: NodeBuilder, to: &[&Node]) -> Node {
    node.join(to.iter().map(|node| node.status().address)).start().await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_with_certificates_link_over_tls() {
    let ca = TestCa::new();
    let a = join(ca.node("a"), &[]).await;
    let b = join(ca.node("b"), &[&a]).await;
    let nodes = [a, b];
    until_healthy(&nodes).await;
    assert!(nodes.iter().all(|node| node.status().links[0].encrypted));
    assert!(nodes[0].status().certificates[0].expires > nodes[0].status().now);
    let tables = tables(&nodes, "t").await;
    // The value is larger than a TLS record, and larger than the buffer of rustls.
    tables[0].insert(b"large", &[b'v'; 3_000_000], None).unwrap();
    tables[1].insert(b"small", b"value", None).unwrap();
    equal(&tables).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_certificate_of_the_ca_is_refused_and_named() {
    let ca = TestCa::new();
    let a = join(ca.node("a"), &[]).await;
    let other = TestCa::new();
    let outsiders = [
        // Otherwise it would refuse the node before it shows its own certificate.
        (other.node_that_trusts("mallory", &ca), "mallory"),
        (builder("secretive").secret("hush"), "--link-cert"),
        (builder("careless"), "--link-cert"),
    ];
    for (outsider, named) in outsiders {
        // It must not find itself alone and bootstrap a cluster before it is refused.
        let outsider = join(outsider.bootstrap_timeout(None), &[&a]).await;
        for node in [&a, &outsider] {
            let refused = || node.status().refusals.iter().any(|it| it.reason.contains("certifi"));
            until("the refusal is in the status", refused).await;
        }
        let named = |it: &tombolo::status::Refusal| it.reason.contains(named);
        until("the refusal is reported", || a.status().refusals.iter().any(named)).await;
        assert!(a.status().links.is_empty() && outsider.status().links.is_empty());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_cluster_changes_from_the_secret_to_certificates() {
    let ca = TestCa::new();
    let old = join(builder("old").secret("hush"), &[]).await;
    let both = join(ca.node("both").secret("hush"), &[&old]).await;
    until_healthy(&[old.clone(), both.clone()]).await;
    old.leave().await;
    let new = join(ca.node("new"), &[&both]).await;
    until("they are linked", || new.status().links.len() == 1).await;
    assert!(new.status().links[0].encrypted);
}
